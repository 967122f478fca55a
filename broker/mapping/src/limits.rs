//! The fixed limits of topics and messages.

/// The maximum length of a `$replay/FROM/FILTER`, which is written with each checkpoint of the
/// session.
pub const REPLAY_FILTER_BYTES_MAX: usize = 4096;

/// A payload of at least 1/N of its batch shares the batch's memory. A smaller payload is copied if
/// the batch exceeds [`SHARED_BATCH_BYTES_MAX`], so that a queue cannot pin many batches.
pub const SHARED_PAYLOAD_PART: usize = 4;

/// Batches up to this size are always shared.
pub const SHARED_BATCH_BYTES_MAX: usize = 16 << 10;

/// The maximum number of user properties in one packet. An empty property takes ten times as many
/// bytes in memory as in the packet, so the packet size alone is no bound. A Kafka record's headers
/// beyond this number are dropped.
pub const USER_PROPERTIES_MAX: usize = 4096;

/// The maximum number of levels in the MQTT topic of a Kafka record. Mosquitto disconnects on more.
pub const SENT_TOPIC_LEVELS_MAX: usize = 201;
