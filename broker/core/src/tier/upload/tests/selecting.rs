//! Selecting reads of a segment that only the store has.

use std::{ops::Range, sync::Arc};

use mainstem_log::{Ack, Append, Indexer, LabelFilters, Labels, Read};
use mainstem_record::{
    BatchHeader, Batches, EncodedRecord, Offset, PartitionId, RecordView, TimestampMs, records,
};

use super::{Rig, active, until};
use crate::Isolation;

/// The dictionary of so many keys has several pages.
const RECORDS: i64 = 100_000;

/// The label of a record is its key.
#[derive(Debug, Clone, Copy)]
struct ByKey;

impl Labels for ByKey {
    fn indexer(&self, _: PartitionId) -> Option<Box<dyn Indexer>> {
        Some(Box::new(*self))
    }
}

impl Indexer for ByKey {
    fn labels(&mut self, _: &BatchHeader, record: &RecordView<'_>, add: &mut dyn FnMut(&[u8])) {
        add(record.key.unwrap_or_default());
    }

    fn fingerprint(&self, _: Range<Offset>) -> u64 {
        0
    }
}

impl Rig {
    /// A partition whose records are only in the store. The key of each is its offset.
    async fn with_dropped_fleet(has_dictionary: bool) -> Self {
        let rig = Self::start(0, u64::from(u32::MAX)).await;
        if has_dictionary {
            rig.core.log.set_labels(Arc::new(ByKey));
        }

        for first in (0..RECORDS).step_by(1000) {
            let record = |number: i64| {
                let key = format!("cmd/{number}");
                let record = EncodedRecord::new(Some(key.as_bytes()), Some(b"x"), []);
                (record, TimestampMs(1))
            };
            let append = Append::Records {
                records: (first..first + 1000).map(record).collect(),
                ack: Ack::Durable,
            };
            let ticket = rig.partition.append(append).await.expect("a place");
            ticket.await.expect("appended");
        }
        let segment = active(&rig.core, rig.id);
        rig.core
            .partitions
            .roll(rig.id, segment)
            .await
            .expect("rolled");
        let is_gone = async || rig.partition.local_start() == Offset(RECORDS);
        until(&rig.core.env, "the file is gone", is_gone).await;

        if !has_dictionary {
            rig.core.log.set_labels(Arc::new(ByKey));
        }
        rig
    }

    /// The offsets of all records that a reader gets for `filter`, and the number of its reads.
    async fn select(&self, filter: &str) -> (Vec<i64>, usize) {
        let reader = self.core.routing.reader(self.id).expect("a reader");
        let filters = LabelFilters::new([filter]);
        let (mut from, mut found, mut reads) = (Offset::ZERO, Vec::new(), 0);
        while from < Offset(RECORDS) {
            let read = Read {
                from,
                bytes_max: 1 << 20,
                at_least_one_batch: true,
                end: Offset(RECORDS),
            };
            let reading = reader.read_matching(&filters, read, Isolation::ReadCommitted);
            let chunk = reading.await.expect("read");
            for batch in chunk.batches.into_iter().flat_map(Batches::new) {
                let (_, bytes) = batch.expect("a batch");
                let opened = records(&bytes, 1 << 20).expect("records");
                found.extend(
                    opened
                        .iter()
                        .map(|record| record.expect("a record").offset.0),
                );
            }
            from = chunk.next;
            reads += 1;
        }
        (found, reads)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tiered_segment_is_selected_by_the_dictionary_in_its_pack() {
    let rig = Rig::with_dropped_fleet(true).await;
    for number in [0, 77_777, RECORDS - 1] {
        let filter = format!("cmd/{number}/#");
        assert_eq!(rig.select(&filter).await, (vec![number], 1));
    }
    let reader = rig.core.routing.reader(rig.id).expect("a reader");
    let chunk = reader
        .read_records(&[Offset(5), Offset(9000)], 1 << 20)
        .await;
    assert_eq!(chunk.map(|chunk| chunk.next), Ok(Offset(9001)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tiered_segment_without_a_dictionary_is_indexed_once() {
    let rig = Rig::with_dropped_fleet(false).await;
    let (found, reads) = rig.select("cmd/77777").await;
    assert!(found == [77_777] && reads > 1, "{found:?} in {reads} reads");
    assert_eq!(rig.select("cmd/5").await, (vec![5], 1));
}
