//! The state machines of the seal protocol. Each takes an event and `now` (monotonic time since any
//! fixed moment), and returns effects. No machine reads a clock, draws a random number or does I/O.
//!
//! ```text
//!   broker, per segment                     controller
//!   ┌──────────── Replica ────────────┐     Liveness   sessions -> fence, unfence
//!   │ log ends, fence, certificate    │     Sealing    one unplanned seal, per Sealing segment
//!   │  └─ Leader, while it leads:     │     placement  who holds and leads what comes next
//!   │     ISR, hw, proposal, freeze   │     sideline   who half works, and when it returns
//!   └─────────────────────────────────┘
//! ```
//!
//! `mainstem_metadata::apply` decides which commands take effect. A machine only proposes, and
//! trusts only images.

pub mod balance;
pub mod disk;
pub mod leader;
pub mod liveness;
pub mod placement;
mod quarantine;
pub mod replica;
pub mod sealing;
mod segment;
pub(crate) mod sideline;
mod timers;

pub use segment::{Segment, is_current, is_live};
pub use timers::{Balancing, Timers};

use mainstem_metadata::Rule;
use mainstem_record::{Member, Offset, SegmentId};

/// The ends of one broker's log of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ends {
    /// The offset after the last record for which `write()` has returned.
    pub log_end: Offset,
    /// The offset after the last synced record, at most the log end.
    pub synced_end: Offset,
}

impl Ends {
    /// Returns the log end offset that counts (R11): the written end, or the synced end with
    /// `flush=always`.
    pub fn leo(self, flush_always: bool) -> Offset {
        if flush_always && Rule::ACK_AFTER_SYNC.holds() {
            self.synced_end
        } else {
            self.log_end
        }
    }
}

/// The answer to a Fence (R22).
///
/// An answer whose leo is the segment's base, below its certificate, is a damage report (R50): the
/// replica's log reached the certificate, and the file has lost records since. Such a report
/// certifies nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FenceAnswer {
    pub segment: SegmentId,
    /// The broker incarnation that answers.
    pub member: Member,
    /// The version of the `Sealing` record that fenced the replica.
    pub version: u32,
    /// The replica's leo when it was fenced, which never changes. The replica has acknowledged
    /// nothing above this offset.
    pub certificate: Offset,
    /// The replica's current leo, including copied records (R24).
    pub leo: Offset,
}
