//! The transactions that were open when a subscription or a share group began. Pure.
//!
//! I-MQTT-10: it gets each of them whole. So it starts at the first record of the earliest, and of
//! all that lies between there and the partition's end at that time, it gets only their records.
//! The others are earlier publishes, and the rest of transactions that had ended.

use std::sync::Arc;

use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_record::{Offset, PartitionId, ProducerId};

/// One such transaction in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OpenTransaction {
    pub(crate) partition: PartitionId,
    pub(crate) producer: ProducerId,
    pub(crate) first: Offset,
    /// Where the partition ended; the same for all of its transactions.
    pub(crate) end: Offset,
}

/// All of them, sorted. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct InProgress(Arc<[OpenTransaction]>);

impl InProgress {
    pub(crate) fn new(mut transactions: Vec<OpenTransaction>) -> Self {
        if transactions.is_empty() {
            return Self::default();
        }
        transactions.sort_unstable();
        Self(transactions.into())
    }

    pub(crate) fn size_bytes(&self) -> usize {
        size_of_val(&*self.0)
    }

    /// Whether a record at or above the start is left out. `producer` is that of its transaction, if
    /// it has one.
    pub(crate) fn excludes(
        &self,
        partition: PartitionId,
        offset: Offset,
        producer: Option<ProducerId>,
    ) -> bool {
        let from = self.0.partition_point(|it| it.partition < partition);
        let rest = &self.0[from..];
        let is_before = |it: &OpenTransaction| it.partition == partition && offset < it.end;
        rest.first().is_some_and(is_before)
            && !producer.is_some_and(|producer| {
                rest.binary_search_by_key(&(partition, producer), |it| (it.partition, it.producer))
                    .is_ok_and(|at| rest[at].first <= offset)
            })
    }

    /// Without those that matter no more, because `position` has reached the end of their partition.
    pub(crate) fn unpassed(&self, position: impl Fn(PartitionId) -> Option<Offset>) -> Self {
        let is_left = |it: &OpenTransaction| position(it.partition).is_none_or(|at| at < it.end);
        Self::new(self.0.iter().copied().filter(is_left).collect())
    }

    /// Ends a record. There are some only from feature level 3, and nothing is written without any.
    pub(crate) fn write(&self, writer: &mut Writer) {
        if self.0.is_empty() {
            return;
        }
        writer.varint(self.0.len() as u64);
        for it in self.0.iter() {
            writer.partition(it.partition).i64(it.producer.0);
            writer.offset(it.first).offset(it.end);
        }
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        if reader.rest().is_empty() {
            return Some(Self::default());
        }
        let transactions = reader.list(|r| {
            Some(OpenTransaction {
                partition: r.partition()?,
                producer: ProducerId(r.i64()?),
                first: r.offset()?,
                end: r.offset()?,
            })
        });
        transactions.map(Self::new)
    }
}
