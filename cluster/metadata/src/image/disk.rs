//! The disk state that brokers report, from feature level 3.
//!
//! Every node places segments, so the free space is in the metadata, as a coarse percentage that
//! seldom changes. A broker is *short of space* if another available broker has over twice its
//! percentage. Roomy disks count as equal, so a broker with 14% or more is never short.

use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};

use super::Image;

/// The percentage of free space from which disks count as equal, so that most brokers never report
/// their free space.
const ROOMY_PERCENT: u8 = 30;
/// The smallest change of free space that is reported, in percentage points.
const STEP_PERCENT: u8 = 2;

/// The state of a broker's disk. A restart clears the fault and keeps the free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskState {
    /// The reason why the disk accepts no records. `None` if the disk is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<DiskFault>,
    /// The free space in percent, to within 2 points. `None` if [`ROOMY_PERCENT`] or more is free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_percent: Option<u8>,
}

/// The reason why a disk accepts no records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskFault {
    /// Less than `mainstem.low.space.bytes` is free.
    Full,
    /// An fsync has failed, or writes keep failing.
    Failed,
    /// Writes or fsyncs do not return.
    Stalled,
}

// === impl DiskState ===

impl DiskState {
    /// Whether there is nothing to report.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the state with a new reading of the free space, or unchanged if the reading is close
    /// to the last one.
    pub fn with_free_percent(self, percent: u8) -> Self {
        if percent.min(ROOMY_PERCENT).abs_diff(self.room()) < STEP_PERCENT {
            return self;
        }
        Self {
            free_percent: Some(percent).filter(|free| *free < ROOMY_PERCENT),
            ..self
        }
    }

    fn room(self) -> u8 {
        self.free_percent.unwrap_or(ROOMY_PERCENT)
    }
}

// === impl DiskFault ===

impl DiskFault {
    /// All kinds of fault.
    pub const ALL: [Self; 3] = [Self::Full, Self::Failed, Self::Stalled];

    /// Returns the fault's name for messages and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Failed => "failed",
            Self::Stalled => "stalled",
        }
    }
}

// === impl Image ===

impl Image {
    /// Returns the disk fault that a broker has reported, if any.
    pub fn disk_fault(&self, broker: BrokerId) -> Option<DiskFault> {
        self.brokers.get(&broker)?.disk.fault
    }

    /// Returns whether a broker's disk has less than half the free percentage of another available
    /// broker's disk. A margin keeps brokers that share a file system equal, although their reports
    /// arrive at different times.
    pub fn is_short_of_space(&self, broker: BrokerId) -> bool {
        let percent = self
            .brokers
            .get(&broker)
            .and_then(|known| known.disk.free_percent);
        percent.is_some_and(|percent| {
            let enough = percent.saturating_add(STEP_PERCENT).saturating_mul(2);
            self.brokers.values().any(|other| {
                other.is_available() && other.disk.fault.is_none() && other.disk.room() >= enough
            })
        })
    }
}
