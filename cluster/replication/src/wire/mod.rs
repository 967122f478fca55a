//! The layouts and limits of the messages that nodes exchange about segments.
//!
//! Each body begins with a version and a kind, and integers are little-endian.
//! `docs/internals/rpc.md` specifies every byte. The decoders check each length before they
//! allocate, and batches are slices of the message.
//!
//! ```text
//!   Service      from -> to               question                        answer
//!   LIVENESS     broker -> controller     Heartbeat                       HeartbeatAnswer
//!   SEAL         controller -> broker     SealQuestion                    SealAnswer
//!   COPY         broker -> broker         CopyQuestion                    CopyAnswer
//!   PROBE        node -> node             Probe                           ProbeAnswer
//!   LINE_RATES   node -> controller       LineRates                       nothing
//!   REPLICATION  stream                   FollowerHello, FollowerSays     LeaderSays
//! ```

mod copy;
mod fields;
#[cfg(test)]
mod golden;
mod liveness;
mod probe;
mod seal;
mod stream;
#[cfg(test)]
mod tests;

pub use copy::{Asked, Compacted, CopyAnswer, CopyQuestion};
pub use liveness::{Heartbeat, HeartbeatAnswer, RollOrder, Session, Suspect};
pub(crate) use probe::{LineRate, LineRates, Probe, ProbeAnswer, Report};
pub use seal::{
    CopyOrder, DigestOf, DigestQuestion, FenceOrder, Fenced, SealAnswer, SealQuestion, Unfenced,
};
pub use stream::{
    AckOf, AppendFrame, AppendOf, ExposedOf, FollowOf, FollowerHello, FollowerSays, LeaderSays,
    ProducerStateOf, ReadersOf, RejectedOf, WantOf,
};

/// The only version that this build writes and reads.
pub const VERSION: u8 = 1;
/// The maximum number of segments in one message. A longer list is split over several messages.
pub const SEGMENTS_MAX: usize = 16_384;
/// The size up to which a frame is filled with batches. A single larger batch is sent alone.
pub const FRAME_BYTES: usize = 1 << 20;
/// The maximum size of a run of batches in a frame: a stream's message size less the overhead.
pub const BATCHES_BYTES_MAX: usize = mainstem_peers::BODY_BYTES_MAX - 64;

/// Every batch that a topic accepts must fit into one frame.
const _: () = assert!(mainstem_config::BATCH_BYTES_MAX <= BATCHES_BYTES_MAX);

/// The reason why a body cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    #[error("unsupported message version {0}; this node supports version {VERSION}")]
    Version(u8),
    /// The kind of message is unknown to this service.
    #[error("unknown message type {0}")]
    Kind(u8),
    #[error("message is truncated")]
    Truncated,
    /// Bytes follow the end of the message.
    #[error("message has {0} trailing bytes")]
    LeftOver(usize),
    /// The message has more than [`SEGMENTS_MAX`] entries.
    #[error("message has {0} entries, more than the maximum of {SEGMENTS_MAX}")]
    TooMany(usize),
    /// A field has an invalid value.
    #[error("invalid {0}")]
    Value(&'static str),
}
