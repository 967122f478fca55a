//! Background work on the logs of the partitions that this node leads: rolls by age, retention,
//! compaction and repacking.
//!
//! Each change of a segment chain is first a metadata command, and the files follow. A partition's
//! leader decides, and the other replicas follow the metadata.

mod cleaner;
pub mod disk_share;
pub(crate) mod flood;
mod growth;
mod metrics;
mod outgrown;
pub(crate) mod repack;
mod retention;
pub(crate) mod spans;
#[cfg(test)]
mod tests;
mod thin;
mod trim;

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_config::TopicConfig;
use mainstem_env::Timeline;
use mainstem_log::SegmentInfo;
use mainstem_record::{Offset, PartitionId};

use self::{
    cleaner::Cleaner,
    disk_share::DiskShare,
    flood::Floods,
    metrics::{CleanerMetrics, RepackMetrics},
    repack::Repacker,
};
use super::{Partitions, hold::ReaderHold};
use crate::{
    core::Core,
    node::LocalNode,
    tier::{Tiering, upload::LocalReader},
};

/// The interval between two checks of the age of active segments. Retention has a separate,
/// configured interval.
const AGE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The longest interval between two checks of the disk share. A small disk can fill between two
/// retention checks.
const SHARE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The pause of the cleaner and of the disk share while disk space is scarce.
const SCARCE_PAUSE: Duration = Duration::from_secs(1);

/// Rolls, deletes and compacts the segments of the partitions that this node leads.
pub struct Maintenance {
    node: Arc<LocalNode>,
    partitions: Arc<Partitions>,
    tiering: Arc<Tiering>,
    /// Keeps compaction behind the position of the presence reporter.
    compaction_hold: ReaderHold,
    /// Held during a trim, a repack or a thinning, because the disk share thins beside the cleaner.
    rewriting: tokio::sync::Mutex<()>,
    floods: Floods,
}

/// Starts retention and compaction, which run until the node stops.
pub fn start(core: &Arc<Core>) -> Result<(), prometheus::Error> {
    let maintenance = &core.maintenance;
    let node = &maintenance.node;
    let share = Arc::new(DiskShare::register(&node.registry)?);
    let cleaner = Cleaner::new(
        maintenance,
        CleanerMetrics::register(&node.registry)?,
        share.clone(),
    );
    node.spawn("retention", keep_retention(maintenance.clone(), share));
    flood::start(maintenance);
    node.spawn("segment age", roll_by_age(maintenance.clone()));
    let repacker = Repacker::new(maintenance, RepackMetrics::register(&node.registry)?);
    node.spawn("cleaner", cleaner.run(repacker));
    node.spawn(
        "replicas of internal topics",
        growth::keep_growing(maintenance.clone()),
    );
    crate::tier::upload::start(&maintenance.tiering)?;
    Ok(())
}

// === impl Maintenance ===

impl Maintenance {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        partitions: Arc<Partitions>,
        tiering: Arc<Tiering>,
    ) -> Self {
        Self {
            compaction_hold: ReaderHold::new(&node.env),
            rewriting: tokio::sync::Mutex::default(),
            floods: Floods::default(),
            node,
            partitions,
            tiering,
        }
    }

    /// Returns the maximum bytes per second that the cleaner reads and writes, or `None` without a
    /// limit.
    fn cleaner_rate(&self) -> Option<u64> {
        let configured = self.node.config.storage.cleaner_io_bytes_per_second;
        let rate = self
            .node
            .in_force("log.cleaner.io.max.bytes.per.second", configured);
        // A rate that no disk reaches means no limit.
        (rate < u64::MAX as f64).then_some(rate as u64)
    }

    /// Waits for `pause`, which returns false if the node stops. Scarce disk space ends the wait
    /// after [`SCARCE_PAUSE`], because a small disk can fill during a longer pause.
    async fn hurry_if_space_is_scarce(&self, pause: impl Future<Output = bool>) -> bool {
        let earliest = self.node.env.now() + SCARCE_PAUSE;
        let hurry = async {
            self.node.log.wait_until_space_is_scarce().await;
            let left = earliest.saturating_sub(self.node.env.now());
            self.node.env.sleep(left).await;
        };
        tokio::select! {
            biased;
            goes_on = pause => goes_on,
            () = hurry => true,
        }
    }

    /// Keeps compaction away from the records that `reader` has not read yet. Only the first call
    /// has an effect.
    pub fn hold_compaction_for(&self, reader: Weak<dyn LocalReader>) {
        self.compaction_hold.serve(reader);
    }

    /// Truncates `segments` to the segments that the compaction reader has passed.
    async fn truncate_to_read(&self, id: PartitionId, segments: &mut Vec<SegmentInfo>) {
        if let Some(from) = self.compaction_hold.needed_from(id, Offset(i64::MAX)).await {
            segments.retain(|segment| segment.end.is_some_and(|end| end <= from));
        }
    }
}

async fn roll_by_age(maintenance: Arc<Maintenance>) {
    let node = &maintenance.node;
    while node.sleep_unless_stopped(AGE_CHECK_INTERVAL).await {
        let image = node.image();
        for partition in maintenance.partitions.led_partitions() {
            let Some(topic) = image.topic_by_id(partition.id().topic) else {
                continue;
            };

            let config = maintenance.partitions.topic_config(topic);
            let time = node.env.timeline();
            // The log reports full segments too, but drops the report if the event channel is full.
            let due = partition.segments().into_iter().find(|segment| {
                let age_ms = time.age_ms(segment.created_wall_ms);
                let is_due = age_ms >= age_max_ms(&config, segment)
                    || segment.bytes >= config.segment_bytes
                    || repack::is_roll_due(&config, segment, age_ms);
                segment.end.is_none() && segment.bytes > 0 && is_due
            });

            if let Some(segment) = due {
                // A failed roll is logged, and retried at the next check.
                let _ = maintenance
                    .partitions
                    .roll(partition.id(), segment.id)
                    .await;
            }
        }

        let selector = node.log.selector();
        for (id, segment) in selector.crowding_segments(&node.log.partitions()) {
            if maintenance.partitions.leads(id) {
                let _ = maintenance.partitions.roll(id, segment).await;
            }
        }
    }
}

/// Returns the age, in milliseconds, at which an active segment is rolled. The age is `segment.ms`
/// minus a jitter for each segment, and low enough for the records to be compacted in time.
fn age_max_ms(config: &TopicConfig, segment: &SegmentInfo) -> i64 {
    let mut age_max_ms = config.segment_ms;
    if config.cleanup.compact {
        age_max_ms = age_max_ms.min(config.max_compaction_lag_ms);
    }
    let jitter_max = config.segment_jitter_ms.min(age_max_ms).max(0);
    // Segment ids are random, so the id provides the jitter.
    let (_, dice) = segment.id.0.as_u64_pair();
    let jitter = dice % (jitter_max.unsigned_abs() + 1);
    age_max_ms.saturating_sub_unsigned(jitter)
}

async fn keep_retention(maintenance: Arc<Maintenance>, share: Arc<DiskShare>) {
    let node = &maintenance.node;
    let interval = Duration::from_millis(node.config.storage.retention_check_ms);
    let mut due = node.env.now() + interval;
    loop {
        let pause = SHARE_CHECK_INTERVAL.min(due.saturating_sub(node.env.now()));
        let pause = node.sleep_unless_stopped(pause);
        let are_sizes_due = tokio::select! {
            biased;
            goes_on = maintenance.hurry_if_space_is_scarce(pause) => {
                if !goes_on {
                    return;
                }
                false
            }
            () = maintenance.floods.sizes_due.notified() => true,
        };

        if node.env.now() < due {
            if are_sizes_due {
                maintenance.apply_size_limits().await;
            }
            share.enforce(&maintenance).await;
            continue;
        }
        maintenance.apply_retention().await;
        share.enforce(&maintenance).await;
        if let Err(error) = node.log.empty_trash().await {
            tracing::warn!(%error, "failed to empty the trash directory");
        }
        due = node.env.now() + interval;
    }
}

/// Pauses work that repeats every `interval`. Returns false if the node stops first.
pub async fn wait(core: &Core, interval: Duration) -> bool {
    core.node.sleep_unless_stopped(interval).await
}

/// Fills in the time of segments for which the log knows none, such as segments that this node has
/// not copied yet. The records of such a segment were written before the next local segment was
/// created.
fn dated(mut segments: Vec<SegmentInfo>) -> Vec<SegmentInfo> {
    let mut next_created_ms = None;
    for segment in segments.iter_mut().rev() {
        segment.newest_ms = segment.newest_ms.or(next_created_ms);
        if segment.held {
            next_created_ms = Some(segment.created_wall_ms);
        }
    }
    segments
}

/// Returns the age of a segment's newest record, or 0 if the age is unknown.
fn age_ms(segment: &SegmentInfo, time: &Timeline) -> i64 {
    segment.newest_ms.map_or(0, |newest| time.age_ms(newest))
}
