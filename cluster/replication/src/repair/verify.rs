//! Verifies the remaining copies of a segment before a surplus copy is released (R44).
//!
//! A copy is listed as complete because it was complete when written, but it may have suffered bit
//! rot since.

use std::time::Duration;

use mainstem_metadata::{Image, SegmentRecord, SurplusCopy};
use mainstem_record::{BrokerId, PartitionId};

use super::{Repair, RepairHost, ask::TIMEOUT};
use crate::wire::{Asked, CopyAnswer, CopyQuestion};

/// The slowest rate at which a broker may read its copy before the verification times out.
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;

impl<H: RepairHost> Repair<H> {
    /// Returns whether `copy` is surplus, and the remaining copies were just read and are sound. A
    /// broker that finds its own copy corrupt repairs that copy, and can still use `copy` as a
    /// source.
    pub(crate) async fn is_dispensable(&self, copy: &SurplusCopy) -> bool {
        let image = self.inner.host.image();
        let id = copy.partition;
        let Some((topic, record)) = image.topic_by_id(id.topic).zip(image.partition(id)) else {
            return false;
        };
        let found = record
            .segments
            .iter()
            .find(|known| known.id == copy.segment);
        let is_surplus =
            |segment: &&SegmentRecord| image.is_surplus((topic, record), segment, copy.broker);
        let Some(segment) = found.filter(is_surplus) else {
            return false;
        };

        let is_tiered = record.is_tiered(segment);
        let discards_nothing = segment.end <= Some(segment.base.max(record.log_start))
            || image
                .brokers
                .get(&copy.broker)
                .is_none_or(|broker| broker.removed)
            || (is_tiered
                && segment
                    .complete
                    .iter()
                    .all(|complete| complete.broker != copy.broker));
        if discards_nothing {
            return true;
        }

        let others = image
            .live_copies(record, segment)
            .filter(|(broker, durable)| *durable && *broker != copy.broker);
        for (holder, _) in others.collect::<Vec<_>>() {
            match (
                self.is_sound_at(&image, holder, id, segment).await,
                is_tiered,
            ) {
                // The store counts as enough copies, so one sound copy anywhere is sufficient.
                (true, true) => return true,
                (false, false) => return false,
                _ => {}
            }
        }

        !is_tiered || self.is_sound_in_store(&image, copy).await
    }

    async fn is_sound_at(
        &self,
        image: &Image,
        holder: BrokerId,
        partition: PartitionId,
        segment: &SegmentRecord,
    ) -> bool {
        let inner = &self.inner;
        let verified = if holder == inner.host.me().broker {
            let Some(log) = inner.host.log(partition) else {
                return false;
            };
            let verified = log.verify_copy(segment.id).await;
            verified.map_err(|error| error.to_string())
        } else {
            let question = CopyQuestion {
                partition,
                segment: segment.id,
                asked: Asked::Verify,
            };
            let limit = TIMEOUT + Duration::from_secs(segment.bytes / BYTES_PER_SECOND_MIN);
            match inner.asker.ask_within(holder, question, limit).await {
                Ok(CopyAnswer::Staged(Some(member))) if image.is_current(member) => Ok(()),
                Ok(_) => Err("the broker has restarted".to_owned()),
                Err(error) => Err(error.to_string()),
            }
        };
        if let Err(error) = &verified {
            tracing::warn!(
                partition = %image.partition_name(partition), segment = %segment.id, %holder, %error,
                "failed to verify a remaining replica of a segment that has a surplus one"
            );
        }
        verified.is_ok()
    }

    async fn is_sound_in_store(&self, image: &Image, copy: &SurplusCopy) -> bool {
        let verified = match self.inner.tiered_copies.get() {
            Some(store) => store.verify(copy.partition, copy.segment).await,
            None => Err("tiered storage is off at the controller".to_owned()),
        };
        if let Err(error) = &verified {
            tracing::warn!(
                partition = %image.partition_name(copy.partition), segment = %copy.segment, %error,
                "failed to verify a segment in the object store; keeping its last replica"
            );
        }
        verified.is_ok()
    }
}
