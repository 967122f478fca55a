//! Reading the copies that remain, before a surplus one is released (R44).
//!
//! A copy is listed as complete because it was whole when it was written. It may have rotted since.

use std::time::Duration;

use mainstem_metadata::{FeatureLevel, Image, SegmentRecord, SurplusCopy};
use mainstem_record::{BrokerId, PartitionId};

use super::{Copies, Repair, ask::TIMEOUT};
use crate::wire::{Asked, CopyAnswer, CopyQuestion};

/// A broker that reads its copy more slowly is not waited for.
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;

impl<H: Copies> Repair<H> {
    /// Whether `copy` is surplus, and the copies that make it so were just read and are sound. A broker that
    /// finds its own copy corrupt repairs it, and `copy` is still there for that.
    pub(crate) async fn is_dispensable(&self, copy: &SurplusCopy) -> bool {
        let (image, id) = (self.inner.host.image(), copy.partition);
        let Some((topic, record)) = image.topic_by_id(id.topic).zip(image.partition(id)) else {
            return false;
        };
        let found = record.segments.iter().find(|it| it.id == copy.segment);
        let is_surplus = |it: &&SegmentRecord| image.is_surplus((topic, record), it, copy.broker);
        let Some(segment) = found.filter(is_surplus) else {
            return false;
        };
        let is_tiered = record.is_tiered(segment);
        let discards_nothing = segment.end <= Some(segment.base.max(record.log_start))
            || image.brokers.get(&copy.broker).is_none_or(|it| it.removed)
            || (is_tiered && segment.complete.iter().all(|it| it.broker != copy.broker));
        if discards_nothing || image.feature_level < FeatureLevel::V3 {
            return true;
        }
        let others = image.live_copies(record, segment);
        let others = others.filter(|(broker, durable)| *durable && *broker != copy.broker);
        for (holder, _) in others.collect::<Vec<_>>() {
            match (
                self.is_sound_at(&image, holder, id, segment).await,
                is_tiered,
            ) {
                // The store counts as enough copies, so a sound one anywhere will do.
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
