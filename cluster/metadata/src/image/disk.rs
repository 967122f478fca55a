//! What brokers report of their disks, from feature level 3.

use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};

use super::Image;

/// The state of a broker's disk. Each incarnation begins with the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskState {
    /// Why it takes no records, if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<DiskFault>,
}

/// Why a disk takes no records.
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
}

// === impl DiskFault ===

impl DiskFault {
    /// Every kind.
    pub const ALL: [Self; 3] = [Self::Full, Self::Failed, Self::Stalled];

    /// Its name in messages and metrics.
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
    /// The fault that a broker has reported of its disk.
    pub fn disk_fault(&self, broker: BrokerId) -> Option<DiskFault> {
        self.brokers.get(&broker)?.disk.fault
    }
}
