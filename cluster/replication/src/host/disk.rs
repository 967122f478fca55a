//! Watches this broker's disk, and reports the disk's state to the operator and to the metadata.
//! The controller moves the open segments of a broker with a fault to other brokers.

use std::{
    io::ErrorKind,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mainstem_config::Config;
use mainstem_env::metric;
use mainstem_log::IoCounts;
use mainstem_metadata::{Command, DiskFault, DiskState};
use prometheus::{IntGaugeVec, Registry};
use tokio::sync::watch;

use super::Host;
use crate::machine::disk::{DiskMonitor, SAMPLE_INTERVAL, Sample};

/// The time between two samples of a calm disk on a cluster's only node, which has no other broker
/// to hand its partitions to.
const ALONE_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The result of the last disk sample.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) state: DiskState,
    pub(crate) is_metadata_stalled: bool,
    /// True if the disk has a recent fault, or a sign of a new one.
    pub(crate) is_suspect: bool,
    /// True if the disk's I/O is slow to return.
    pub(crate) is_sluggish: bool,
}

// === impl Host ===

impl Host {
    /// Starts to watch the disk, unless this node is a gateway. Returns a watch on the disk's
    /// state.
    pub(crate) fn watch_disk(
        &self,
        config: &Arc<Config>,
        registry: &Registry,
    ) -> Result<watch::Receiver<Disk>, prometheus::Error> {
        let gauges = metric!(registry, IntGaugeVec "mainstem_log_disk_fault" ["fault"],
            "1 while the disk is `full`, `failed` or `stalled`, so that the broker hands over its \
             partitions."
        )?;
        show(&gauges, None);
        let (sender, state) = watch::channel(Disk::default());
        if !config.cluster.roles.is_gateway() {
            let sampling = self.clone().sample_disk(config.clone(), gauges, sender);
            self.spawn("disk samples", sampling);
        }
        if config.cluster.roles.is_broker() {
            // Reports have a separate task, because a proposal on a stalled disk waits for the
            // local metadata.
            self.spawn("disk reports", self.clone().report_disk(state.clone()));
        }
        Ok(state)
    }

    /// Counts the error of a partition that failed to open or to roll, unless the error concerns
    /// only a single file.
    pub(super) fn count_file_error(&self, kind: ErrorKind) {
        let errors = match kind {
            // The free bytes show neither a lack of inodes nor a user's quota.
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => &self.inner.space_errors,
            ErrorKind::NotFound
            | ErrorKind::AlreadyExists
            | ErrorKind::PermissionDenied
            | ErrorKind::IsADirectory
            | ErrorKind::NotADirectory
            | ErrorKind::InvalidInput
            | ErrorKind::InvalidData
            | ErrorKind::UnexpectedEof => return,
            _ => &self.inner.file_errors,
        };
        errors.fetch_add(1, Ordering::Relaxed);
    }

    async fn sample_disk(
        self,
        config: Arc<Config>,
        gauges: IntGaugeVec,
        state: watch::Sender<Disk>,
    ) {
        let env = &self.inner.env;
        let log = self.log();
        let stall = Duration::from_millis(config.storage.disk_stall_ms);
        let mut monitor = DiskMonitor::new(config.storage.low_space_bytes, stall);

        loop {
            let space = env.fs.space(&config.data_dir).ok();
            let metadata = self.metadata().health();
            let sample = Sample {
                available_bytes: space.map(|space| space.available),
                space_errors: self.inner.space_errors.load(Ordering::Relaxed),
                file_errors: self.inner.file_errors.load(Ordering::Relaxed),
                has_failed: metadata.store_failed
                    || log.health().iter().any(|shard| shard.failure.is_some()),
                metadata: IoCounts {
                    begun: metadata.writes_begun,
                    ended: metadata.writes_ended,
                },
                shards: log.activity(),
            };
            let fault = monitor.sample(&sample);

            let before = state.borrow().state;
            let mut disk = DiskState { fault, ..before };
            let percent = space
                .and_then(|disk_space| disk_space.available.checked_div(disk_space.total / 100));
            if let Some(percent) = percent {
                disk = disk.with_free_percent(u8::try_from(percent).unwrap_or(u8::MAX));
            }
            state.send_replace(Disk {
                state: disk,
                is_metadata_stalled: monitor.is_metadata_stalled(),
                is_suspect: !monitor.is_calm(),
                is_sluggish: monitor.is_sluggish(),
            });

            if fault != before.fault {
                show(&gauges, fault);
                match fault {
                    Some(fault) => tracing::error!(
                        fault = fault.name(),
                        free_bytes = sample.available_bytes,
                        "disk fault: other brokers take over this broker's partitions where they can"
                    ),
                    None => tracing::info!("disk fault has ended: taking partitions again"),
                }
            }

            if !monitor.is_calm() {
                env.sleep(SAMPLE_INTERVAL).await;
            } else if self.image().brokers.len() > 1 {
                env.sleep_until_tick(SAMPLE_INTERVAL).await;
            } else {
                env.sleep_until_tick(ALONE_SAMPLE_INTERVAL).await;
            }
        }
    }

    /// Updates the disk's state in the metadata after each sample that differs from the recorded
    /// state.
    async fn report_disk(self, mut state: watch::Receiver<Disk>) {
        while state.changed().await.is_ok() {
            let disk = state.borrow_and_update().state;
            let image = self.image();
            let member = self.me();
            let recorded = image.brokers.get(&member.broker);
            // A failed store would never show the change. Such a node sends no heartbeats, and is
            // fenced.
            let is_wanted = !self.metadata().health().store_failed
                && image.brokers.len() > 1
                && image.is_current(member)
                && recorded.is_some_and(|broker| broker.disk != disk);
            drop(image);
            let command = Command::SetDiskState { member, disk };
            if is_wanted && let Err(error) = self.metadata().propose(command).await {
                tracing::debug!(%error, "failed to record the state of the disk; retrying");
            }
        }
    }
}

fn show(gauges: &IntGaugeVec, fault: Option<DiskFault>) {
    for kind in DiskFault::ALL {
        let gauge = gauges.with_label_values(&[kind.name()]);
        gauge.set(i64::from(fault == Some(kind)));
    }
}
