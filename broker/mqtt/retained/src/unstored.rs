//! Finds acknowledged retained messages whose entries cannot be stored, for example on a full disk.
//!
//! A backup copies the entries and no marks, so a restored cluster would never derive such an entry.
//! After a restart, only the log knows these messages, so the search reads the unscanned records.

use std::ops::ControlFlow;

use futures_util::future::join_all;
use mainstem_broker_core::Isolation;
use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::{
    advanced,
    limits::FOLLOW_READ_BYTES,
    scan::{Scan, Scanned, inspect},
};
use mainstem_log::{Chunk, Partition, Read};
use mainstem_record::{Offset, PartitionId};

use super::{Place, Retained, source::Source};

impl Retained {
    /// Waits for a limited time until every acknowledged retained message and deletion has an entry.
    ///
    /// # Errors
    /// A partition in which such a record still lacks its entry.
    pub async fn store_all_acknowledged(&self) -> Result<(), PartitionId> {
        let mut sources = self.all_sources();
        sources.retain(|source| self.may_have_early_acks(source));

        let waits = sources.iter().map(|source| async move {
            if self.has_acknowledged_entries(source).await {
                Ok(())
            } else {
                Err(source.id)
            }
        });
        join_all(waits).await.into_iter().collect()
    }

    /// Waits for the scan of `source`. If the scan stalls, returns whether the remaining records
    /// can do without it, as those of QoS 0 can.
    async fn has_acknowledged_entries(&self, source: &Source) -> bool {
        let core = &self.core;
        let Ok(partition) = core.partition(source.id) else {
            let is_deleted = core.image().partition(source.id).is_none();
            return is_deleted || !self.early_acks.has_any_in(source.id);
        };

        let end = partition.ends().committed_end;
        if source.is_derived(core, &partition) || source.reach_scanned(core, end).await {
            return true;
        }

        let mut from = source.scanned();
        while from < end {
            let Some(chunk) = self.read_unscanned(&partition, from, end).await else {
                return false;
            };
            if self.lacks_any_entry(source.id, &chunk, from) {
                return false;
            }
            from = chunk.next;
            tokio::task::yield_now().await;
        }
        true
    }

    async fn read_unscanned(
        &self,
        partition: &Partition,
        from: Offset,
        end: Offset,
    ) -> Option<Chunk> {
        let read = Read {
            from,
            bytes_max: FOLLOW_READ_BYTES,
            at_least_one_batch: true,
            end,
        };
        let found = self
            .core
            .read_replica_isolated(partition, read, Isolation::ReadUncommitted)
            .await;
        advanced(found, from).map(|(chunk, _)| chunk)
    }

    /// Whether `chunk` has a retained record of QoS 1 or 2 that is later than its topic's entry.
    fn lacks_any_entry(&self, id: PartitionId, chunk: &Chunk, from: Offset) -> bool {
        let image = self.core.image();
        let Some(topic) = image.topic_by_id(id.topic) else {
            return false;
        };
        let how = Scan {
            partition: id,
            core: &self.core,
            drops: &self.drops,
            kafka_topic: &topic.name,
            image: &image,
        };

        let mut is_lacking = false;
        inspect(&how, chunk, from, &mut String::new(), |scanned| {
            is_lacking = self.lacks_entry(id, scanned);
            if is_lacking {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        is_lacking
    }

    fn lacks_entry(&self, partition: PartitionId, scanned: &Scanned<'_>) -> bool {
        if !scanned.view.retain() || scanned.view.qos() == QoS::AtMostOnce {
            return false;
        }
        // A backup names a corrupt partition of `__mqtt_retained` as missing.
        if self
            .store
            .check(self.store.index_of(scanned.topic))
            .is_err()
        {
            return false;
        }

        let place = Place {
            partition,
            offset: scanned.offset,
            timestamp: scanned.timestamp,
            is_certificate: false,
        };
        let known = self.index.read().latest(scanned.topic);
        known.is_none_or(|known| place.is_after(&known))
    }
}
