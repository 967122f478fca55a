//! What brokers report of their disks, from feature level 3.

use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};

use super::Image;

/// Disks with so much free space count as equal, so most brokers never report theirs.
const ROOMY_PERCENT: u8 = 30;
/// The least change of free space that is reported.
const STEP_PERCENT: u8 = 2;

/// The state of a broker's disk. A restart ends its fault, and keeps its free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskState {
    /// Why it takes no records, if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<DiskFault>,
    /// How much of it is free, to within 2 points; `None` if that is [`ROOMY_PERCENT`] or more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_percent: Option<u8>,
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

    /// The same with a new reading of the free space, unless that is nearly the last one.
    pub fn with_free_percent(self, percent: u8) -> Self {
        if percent.min(ROOMY_PERCENT).abs_diff(self.room()) < STEP_PERCENT {
            return self;
        }
        Self {
            free_percent: Some(percent).filter(|it| *it < ROOMY_PERCENT),
            ..self
        }
    }

    fn room(self) -> u8 {
        self.free_percent.unwrap_or(ROOMY_PERCENT)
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

    /// Whether less than half as much of a broker's disk is free as of another available broker's. The
    /// margin keeps brokers that share a file system equal, although they report at different times.
    pub fn is_short_of_space(&self, broker: BrokerId) -> bool {
        let percent = self
            .brokers
            .get(&broker)
            .and_then(|it| it.disk.free_percent);
        percent.is_some_and(|percent| {
            let enough = percent.saturating_add(STEP_PERCENT).saturating_mul(2);
            let mut others = self.brokers.values();
            others
                .any(|it| it.is_available() && it.disk.fault.is_none() && it.disk.room() >= enough)
        })
    }
}
