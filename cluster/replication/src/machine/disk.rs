//! Detects faults of this broker's disk from regular samples.
//!
//! Time is counted in samples, so a process that is paused or gets no CPU does not blame its disk.

use std::time::Duration;

use mainstem_log::{IoCounts, ShardActivity};
use mainstem_metadata::DiskFault;

use super::quarantine::Quarantine;

/// The time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of samples with failed writes, and no success in between, after which a shard counts
/// as failing.
const FAILING_SAMPLES: u32 = 4;
/// The number of samples with errors of partition files that makes a fault. The count restarts
/// after [`ERROR_GAP_SAMPLES`] consecutive samples without errors. Retries are about one sample
/// apart.
const ERROR_SAMPLES: u32 = 4;
const ERROR_GAP_SAMPLES: u32 = 4;
/// The number of operations of one kind that must return between two samples while more are in
/// flight. Fewer are a reason to time a write.
const BRISK_OPERATIONS_MIN: u64 = 8;
/// The number of samples for which a disk then counts as sluggish. They last longer than a round
/// of probes, because a sample and a round that share a tick run in either order.
const SLUGGISH_SAMPLES: u32 = 3;

/// One observation of the disk.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The free bytes. `None` if the value cannot be read.
    pub available_bytes: Option<u64>,
    /// The number of times that a partition's files could not be created for lack of bytes, inodes
    /// or quota.
    pub space_errors: u64,
    /// The number of times that a partition could not be opened or rolled for another disk error,
    /// or for lack of file descriptors.
    pub file_errors: u64,
    /// Whether a shard or the metadata store has failed, which lasts until a restart.
    pub has_failed: bool,
    /// The writes of the metadata store.
    pub metadata: IoCounts,
    /// The I/O of each shard.
    pub shards: Vec<ShardActivity>,
}

/// The fault detector of one disk.
#[derive(Debug)]
pub struct DiskMonitor {
    low_space_bytes: u64,
    stall_samples: u32,
    shards: Vec<ShardHistory>,
    metadata: IoHistory,
    space_errors: ErrorHistory,
    file_errors: ErrorHistory,
    fault: Option<DiskFault>,
    quarantine: Quarantine,
    /// The number of samples for which the disk still counts as sluggish.
    sluggish: u32,
}

#[derive(Clone, Debug, Default)]
struct ShardHistory {
    io: [IoHistory; 3],
    failed_writes: u64,
    /// Samples with failed writes since the last success.
    failing: u32,
}

#[derive(Debug, Default)]
struct ErrorHistory {
    last: u64,
    /// The number of samples with errors since the last long gap. `gap` counts the samples since
    /// the last error.
    failing: u32,
    gap: u32,
}

/// The history of one kind of I/O.
#[derive(Clone, Debug, Default)]
struct IoHistory {
    last: IoCounts,
    /// The number of consecutive samples in which I/O was in flight and none returned.
    waiting: u32,
    /// True if I/O was in flight at the last sample, and little had returned since the one before.
    is_sluggish: bool,
}

// === impl DiskMonitor ===

impl DiskMonitor {
    /// Creates a monitor from `mainstem.low.space.bytes` and `mainstem.disk.stall.ms`.
    pub fn new(low_space_bytes: u64, stall: Duration) -> Self {
        let samples = stall.as_millis().div_ceil(SAMPLE_INTERVAL.as_millis());
        Self {
            low_space_bytes,
            stall_samples: u32::try_from(samples).unwrap_or(u32::MAX).max(1),
            shards: Vec::new(),
            metadata: IoHistory::default(),
            space_errors: ErrorHistory::default(),
            file_errors: ErrorHistory::default(),
            fault: None,
            quarantine: Quarantine::default(),
            sluggish: 0,
        }
    }

    /// Takes the next sample, and returns the disk's current fault.
    pub fn sample(&mut self, sample: &Sample) -> Option<DiskFault> {
        let symptom = self.symptom(sample);
        let lasts = self.quarantine.sample(symptom.is_some());
        self.fault = if lasts { symptom.or(self.fault) } else { None };

        let shards = self.shards.iter().flat_map(|shard| &shard.io);
        let is_sluggish = shards.chain([&self.metadata]).any(|io| io.is_sluggish);
        self.sluggish = if is_sluggish {
            SLUGGISH_SAMPLES
        } else {
            self.sluggish.saturating_sub(1)
        };

        self.fault
    }

    /// Whether I/O has been slow to return in the last samples.
    pub(crate) fn is_sluggish(&self) -> bool {
        self.sluggish > 0
    }

    /// Whether the metadata store was stalled at the last sample.
    pub fn is_metadata_stalled(&self) -> bool {
        self.metadata.waiting >= self.stall_samples
    }

    /// Returns whether the disk has no recent fault, and no sign of a new one. No samples are being
    /// counted then, so their interval does not matter.
    pub(crate) fn is_calm(&self) -> bool {
        let is_shard_calm =
            |shard: &ShardHistory| shard.failing == 0 && shard.io.iter().all(|io| io.waiting == 0);
        self.quarantine.is_forgotten()
            && self.metadata.waiting == 0
            && self.space_errors.failing == 0
            && self.file_errors.failing == 0
            && self.shards.iter().all(is_shard_calm)
    }

    fn symptom(&mut self, sample: &Sample) -> Option<DiskFault> {
        self.shards
            .resize(sample.shards.len(), ShardHistory::default());
        self.metadata.take(sample.metadata);

        let mut is_failing = sample.has_failed;
        let mut is_stalled = self.is_metadata_stalled();
        is_failing |= self.file_errors.take(sample.file_errors);
        for (history, now) in self.shards.iter_mut().zip(&sample.shards) {
            is_failing |= history.take(now);
            is_stalled |= history.io.iter().any(|io| io.waiting >= self.stall_samples);
        }

        // Without a margin, the first records after the fault's end would fill the disk again.
        let needed = match self.fault {
            Some(DiskFault::Full) => self
                .low_space_bytes
                .saturating_add(self.low_space_bytes / 2),
            _ => self.low_space_bytes,
        };
        let keeps_failing = self.space_errors.take(sample.space_errors);
        let is_full = keeps_failing
            || sample
                .available_bytes
                .is_some_and(|available| available < needed);

        if is_failing {
            Some(DiskFault::Failed)
        } else if is_stalled {
            Some(DiskFault::Stalled)
        } else {
            is_full.then_some(DiskFault::Full)
        }
    }
}

// === impl ShardHistory ===

impl ShardHistory {
    /// Returns whether the shard's writes keep failing.
    fn take(&mut self, now: &ShardActivity) -> bool {
        for (history, now) in self.io.iter_mut().zip(now.io) {
            history.take(now);
        }
        let before = std::mem::replace(&mut self.failed_writes, now.failed_writes);
        if now.failed_writes < before {
            self.failing = 0;
        }
        let has_failed = now.failed_writes > before;
        self.failing = self.failing.saturating_add(u32::from(has_failed));
        has_failed && self.failing >= FAILING_SAMPLES
    }
}

// === impl ErrorHistory ===

impl ErrorHistory {
    /// Returns whether the errors keep coming.
    fn take(&mut self, now: u64) -> bool {
        let has_failed = now > std::mem::replace(&mut self.last, now);
        self.gap = u32::from(!has_failed) * self.gap.saturating_add(1);
        if self.gap >= ERROR_GAP_SAMPLES {
            self.failing = 0;
        }
        self.failing = self.failing.saturating_add(u32::from(has_failed));
        has_failed && self.failing >= ERROR_SAMPLES
    }
}

// === impl IoHistory ===

impl IoHistory {
    fn take(&mut self, now: IoCounts) {
        let last = std::mem::replace(&mut self.last, now);
        let is_waiting = last.begun > last.ended && now.ended == last.ended;
        self.waiting = u32::from(is_waiting) * self.waiting.saturating_add(1);
        let brisk_end = last.begun.max(last.ended + BRISK_OPERATIONS_MIN);
        self.is_sluggish = now.begun > now.ended && now.ended < brisk_end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::quarantine::RELAPSE_SAMPLES;

    fn monitor() -> DiskMonitor {
        DiskMonitor::new(100, SAMPLE_INTERVAL * 3)
    }

    fn free(bytes: u64) -> Sample {
        Sample {
            available_bytes: Some(bytes),
            ..Sample::default()
        }
    }

    fn shard(begun: u64, ended: u64, failed_writes: u64) -> Sample {
        let (idle, syncs) = (IoCounts::default(), IoCounts { begun, ended });
        let io = [idle, syncs, idle];
        Sample {
            shards: vec![ShardActivity { io, failed_writes }],
            ..Sample::default()
        }
    }

    /// For how many of the next samples the fault lasts.
    fn lasts(monitor: &mut DiskMonitor, sample: &Sample) -> usize {
        let samples = (0..2000).map(|_| monitor.sample(sample));
        samples.take_while(Option::is_some).count()
    }

    #[test]
    fn full_disk_returns_with_a_margin_and_later_after_each_relapse() {
        let mut monitor = monitor();
        assert_eq!(monitor.sample(&free(100)), None);
        assert_eq!(monitor.sample(&free(99)), Some(DiskFault::Full));
        assert_eq!(lasts(&mut monitor, &free(149)), 2000);
        assert_eq!(lasts(&mut monitor, &free(150)), 9);
        monitor.sample(&free(0));
        assert_eq!(lasts(&mut monitor, &free(150)), 19);
        assert!((0..RELAPSE_SAMPLES).all(|_| monitor.sample(&free(100)).is_none()));
        monitor.sample(&free(0));
        assert_eq!(lasts(&mut monitor, &free(150)), 9);
    }

    #[test]
    fn disk_with_free_bytes_is_full_only_while_space_errors_keep_coming() {
        let mut monitor = monitor();
        let errors = |space_errors| Sample {
            space_errors,
            ..free(1000)
        };
        for count in [50, 51, 52, 52, 52, 52, 52, 53, 53, 54, 55] {
            assert_eq!(monitor.sample(&errors(count)), None);
        }
        assert_eq!(monitor.sample(&errors(56)), Some(DiskFault::Full));
        assert_eq!(lasts(&mut monitor, &errors(56)), 9);
    }

    #[test]
    fn slow_disk_is_stalled_only_while_nothing_returns() {
        let mut monitor = monitor();
        assert!((0..100).all(|count| monitor.sample(&shard(1000, count / 3, 0)).is_none()));
        let faults = [(); 3].map(|()| monitor.sample(&shard(1000, 33, 0)));
        assert_eq!(faults, [None, None, Some(DiskFault::Stalled)]);
        assert_eq!(lasts(&mut monitor, &shard(1000, 1000, 0)), 9);
    }

    #[test]
    fn a_busy_disk_is_sluggish_only_while_little_returns() {
        let mut monitor = monitor();
        let mut is_sluggish = |begun, ended| {
            monitor.sample(&shard(begun, ended, 0));
            monitor.is_sluggish()
        };
        assert!((1..100).all(|count| !is_sluggish(count * 50 + 3, count * 50)));
        assert!(!is_sluggish(4954, 4954));
        assert!(is_sluggish(4956, 4955) && is_sluggish(4956, 4956));
        assert!(is_sluggish(4956, 4956) && !is_sluggish(4956, 4956));
    }

    #[test]
    fn metadata_store_stalls_without_any_shard() {
        let mut monitor = monitor();
        let writes = |begun, ended| Sample {
            metadata: IoCounts { begun, ended },
            ..Sample::default()
        };
        let faults = [(); 4].map(|()| monitor.sample(&writes(8, 7)));
        assert_eq!(faults, [None, None, None, Some(DiskFault::Stalled)]);
        assert!(monitor.is_metadata_stalled());
        assert_eq!(lasts(&mut monitor, &writes(8, 8)), 9);
        assert!(!monitor.is_metadata_stalled());
    }

    #[test]
    fn only_writes_that_keep_failing_are_a_fault() {
        let mut monitor = monitor();
        for failed in [50, 50, 50, 50, 0, 1, 2, 3] {
            assert_eq!(monitor.sample(&shard(0, 0, failed)), None);
        }
        assert_eq!(monitor.sample(&shard(0, 0, 4)), Some(DiskFault::Failed));
        assert_eq!(lasts(&mut monitor, &shard(0, 0, 4)), 9);
        let failed = Sample {
            has_failed: true,
            ..Sample::default()
        };
        assert_eq!(lasts(&mut monitor, &failed), 2000);
    }
}
