//! Transactions whose marker an unclean recovery has lost. Their coordinator has finished them, so
//! they would hold the last stable offset back for ever.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{
    Producer, partition::maintenance::wait, transaction::TransactionMarker,
};
use mainstem_log::{Partition, ProducerSnapshot, SegmentInfo};
use mainstem_record::Offset;

use super::Shared;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

impl Shared {
    /// Aborts them in the partitions that this node leads. A failure is retried at the next check.
    pub(super) async fn abort_orphans(self: Arc<Self>) {
        let core = &self.core;
        while wait(core, CHECK_INTERVAL).await {
            let silent_since =
                core.env.wall_ms() - i64::from(core.config.transaction.timeout_ms_max);
            for partition in core.led_partitions() {
                for orphan in orphans(&partition, silent_since) {
                    self.abort_orphan(&partition, &orphan).await;
                }
            }
        }
    }

    async fn abort_orphan(&self, partition: &Partition, orphan: &ProducerSnapshot) {
        let marker = TransactionMarker {
            producer: Producer {
                id: orphan.id,
                epoch: orphan.epoch,
            },
            commit: false,
            coordinator_epoch: orphan.coordinator_epoch,
            bumps_epoch: false,
        };
        let targets = [(partition.id(), ())];
        let codes = self.markers.write(marker, &targets, |_, ()| Ok(())).await;
        if codes.iter().all(|code| code.is_ok()) {
            tracing::warn!(
                partition = %self.core.partition_name(partition.id()),
                producer_id = orphan.id.0,
                "aborted a hanging transaction whose marker may have been lost"
            );
        }
    }
}

/// The producers whose transaction began before a gap, and that have been silent for longer than a
/// coordinator leaves a transaction open.
fn orphans(partition: &Partition, silent_since_ms: i64) -> Vec<ProducerSnapshot> {
    let ends = partition.ends();
    if ends.stable_end == ends.committed_end {
        return Vec::new();
    }
    let gapless_from = gapless_from(&partition.segments());
    let mut producers = partition.producers();
    producers.retain(|producer| {
        let first = producer.transaction_start;
        producer.last_seen_ms < silent_since_ms && first.is_some_and(|it| it < gapless_from)
    });
    producers
}

/// The offset from which on the chain is known to have no gap. Deleted segments may have had one.
fn gapless_from(segments: &[SegmentInfo]) -> Offset {
    let after_gap = segments.windows(2).rev().find_map(|pair| match pair {
        [before, after] if before.end != Some(after.base) => Some(after),
        _ => None,
    });
    let first = after_gap.or_else(|| segments.first());
    first.map_or(Offset::ZERO, |segment| segment.base)
}
