//! The fixed limits of topics and messages.

/// Bytes of a `$replay/FROM/FILTER`; it is written with each checkpoint of its session.
pub const REPLAY_FILTER_BYTES_MAX: usize = 4096;

/// A payload at least this part of its batch shares the batch's memory; a smaller one is copied if
/// the batch is larger than [`SHARED_BATCH_BYTES_MAX`], so that a queue cannot pin many batches.
pub const SHARED_PAYLOAD_PART: usize = 4;

/// Batches up to this size are always shared.
pub const SHARED_BATCH_BYTES_MAX: usize = 16 << 10;

/// User properties of one packet. An empty one takes ten times as much memory as it does of the
/// packet, so the packet size alone is no bound. More headers of a Kafka record are dropped.
pub const USER_PROPERTIES_MAX: usize = 4096;

/// Levels of the MQTT topic of a Kafka record. Mosquitto disconnects on more.
pub const SENT_TOPIC_LEVELS_MAX: usize = 201;
