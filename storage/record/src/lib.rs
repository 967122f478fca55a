//! The common record model: ids, offsets, the record batch v2 (view, validation, builder),
//! compression, the key partitioner, and the primitives of byte readers ([`fields`], [`varint`]).
//!
//! A record, at rest and in motion, is only ever part of a Kafka record batch of magic 2: the same
//! bytes go to disk, to followers and to consumers. This crate reads those bytes in place. A
//! producer's bytes are rewritten only for the fields that the broker owns ([`stamp`],
//! [`stamp_log_append_time`]), when compaction removes records ([`RetainedBatch`]), when a topic
//! asks for another codec ([`recompress`]) and in a backup ([`stamp_committed`]). The broker's own
//! batches of MQTT publishes may also be merged ([`Repacker`]).
//!
//! This crate must stay free of I/O, clocks, tasks, tokio, and anything that knows a partition's
//! state (producer sequences, high watermarks) or a protocol's frames. Every input is untrusted:
//! parsers never read beyond the available bytes, and the caller caps decompression.

mod attributes;
mod backdated;
pub mod batch;
pub mod builder;
pub mod compression;
pub mod control;
pub mod fields;
mod frame_mark;
pub mod ids;
pub mod partitioner;
mod recompress;
pub mod records;
mod repack;
pub mod retain;
pub mod varint;

pub use backdated::AGE_HEADER;
pub use batch::{
    Attributes, BATCH_HEADER_BYTES, BatchError, BatchHeader, Batches, LOG_OVERHEAD_BYTES,
    TimestampType, check_stored, stamp, stamp_committed, stamp_log_append_time,
    stamp_max_timestamp, validate,
};
pub use builder::{BatchBuilder, BatchOptions, EncodedRecord, EncodedRecords};
pub use compression::{Codec, CodecError, Compression, compress, decompress};
pub use control::{ControlType, Marker, control_type};
pub use frame_mark::FrameMark;
pub use ids::{
    BrokerId, Incarnation, LeaderEpoch, Member, Offset, PartitionId, PartitionIndex, PartitionName,
    ProducerEpoch, ProducerId, SegmentId, Sequence, TimestampMs, TopicId, UNCLEAN_GAP,
};
pub use partitioner::{murmur2, partition_for_key};
pub use recompress::recompress;
pub use records::{
    Headers, RecordError, RecordView, Records, RecordsSummary, records, validate_records,
};
pub use repack::{RepackOptions, Repacker, clip};
pub use retain::RetainedBatch;

/// The position of the two QoS bits in a record's attributes, in a batch with the MQTT mark.
pub const MQTT_QOS_SHIFT: u8 = 4;
