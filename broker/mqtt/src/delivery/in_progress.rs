//! The transactions that were open when a plain or shared subscription began.
//!
//! I-MQTT-10: the subscriber gets each such transaction whole. So the subscriber starts at the
//! first record of the earliest open transaction. Between that record and the partition's end at
//! that time, the subscriber gets only the records of the open transactions. The other records
//! there are earlier publishes, or belong to transactions that had ended.

use std::sync::Arc;

use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_record::{Offset, PartitionId, ProducerId};

/// A Kafka transaction that was open in a partition when an MQTT subscription began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OpenTransaction {
    pub(crate) partition: PartitionId,
    pub(crate) producer: ProducerId,
    pub(crate) first: Offset,
    /// The partition's end offset when the MQTT subscription began. Below this offset, the
    /// subscriber gets only the records of transactions that were open then. The value is the same
    /// for all transactions of the partition.
    pub(crate) end: Offset,
}

/// The Kafka transactions that were open when an MQTT subscription began, and that the subscriber
/// gets whole. Sorted, and cheap to clone.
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

    /// Whether a record is hidden from the subscriber, because the record predates the subscription
    /// and belongs to no transaction that was open then. `offset` is at or above the subscription's
    /// start. `producer` is the producer of the record's transaction, if there is one.
    pub(crate) fn excludes(
        &self,
        partition: PartitionId,
        offset: Offset,
        producer: Option<ProducerId>,
    ) -> bool {
        let from = self.0.partition_point(|open| open.partition < partition);
        let rest = &self.0[from..];
        let is_before = |open: &OpenTransaction| open.partition == partition && offset < open.end;
        rest.first().is_some_and(is_before)
            && !producer.is_some_and(|producer| {
                rest.binary_search_by_key(&(partition, producer), |open| {
                    (open.partition, open.producer)
                })
                .is_ok_and(|at| rest[at].first <= offset)
            })
    }

    /// Returns the open transactions that still affect delivery, because the subscriber's
    /// `position` is below the end that the partition had when the subscription began.
    pub(crate) fn unpassed(&self, position: impl Fn(PartitionId) -> Option<Offset>) -> Self {
        let is_left =
            |open: &OpenTransaction| position(open.partition).is_none_or(|at| at < open.end);
        Self::new(self.0.iter().copied().filter(is_left).collect())
    }

    /// Appends the open transactions to the encoding of a stored plain or shared subscription, as
    /// the last field. An empty set writes nothing.
    pub(crate) fn write(&self, writer: &mut Writer) {
        if self.0.is_empty() {
            return;
        }
        writer.varint(self.0.len() as u64);
        for open in self.0.iter() {
            writer.partition(open.partition).i64(open.producer.0);
            writer.offset(open.first).offset(open.end);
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
