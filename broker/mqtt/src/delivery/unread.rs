//! Reads of repacked history that a session has not used up.
//!
//! One such read holds ten times the messages that fit a queue, and the log checks a whole chunk of the
//! file for it. So it is kept for the session's next turns. While the session sends what it has, another
//! thread unpacks the batches of its next turn.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use mainstem_log::Chunk;
use mainstem_record::{BatchHeader, Batches, Codec, Offset, PartitionId, recompress};
use tokio::sync::oneshot;

use super::Deliverer;

/// For so many partitions a read is kept.
const PARTITIONS_MAX: usize = 8;

/// How much of a read is unpacked ahead.
const AHEAD_BYTES: usize = 128 << 10;

/// Threads of a node that unpack ahead. Further sessions keep the cores busy, and unpack for themselves.
pub(super) const UNPACKERS_MAX: usize = 2;

/// Each read with the offsets that it covers.
#[derive(Debug, Default)]
pub(super) struct Unread(Vec<(PartitionId, Range<Offset>, oneshot::Receiver<Chunk>)>);

/// Whether a batch is a compressed one of MQTT publishes.
pub(super) fn is_packed(header: &BatchHeader) -> bool {
    header.attributes.is_mqtt() && header.attributes.codec() != Ok(Codec::None)
}

impl Unread {
    /// Keeps what a read has from `from` on, if it is worth it.
    pub(super) fn keep(
        &mut self,
        deliverer: &Deliverer,
        (id, from): (PartitionId, Offset),
        chunk: Chunk,
    ) {
        let last = chunk.batches.last().map(|run| BatchHeader::parse(run));
        let is_history = !chunk.from_cache && matches!(last, Some(Ok(it)) if is_packed(&it));
        if !is_history || self.0.len() >= PARTITIONS_MAX {
            return;
        }
        let (sender, receiver) = oneshot::channel();
        self.0.push((id, from..chunk.next, receiver));
        let Ok(permit) = deliverer.unpackers.clone().try_acquire_owned() else {
            return drop(sender.send(chunk));
        };
        let work = move || {
            let batches = unpack_ahead(chunk.batches, from);
            drop(permit);
            let bytes = batches.iter().map(Bytes::len).sum();
            drop(sender.send(Chunk {
                batches,
                bytes,
                ..chunk
            }));
        };
        deliverer.core.env.tasks.blocking("unpack", Box::new(work));
    }

    /// Gives up what is kept of a partition, and returns it if it has the records from `from` on.
    /// Cancelling it keeps the read.
    pub(super) async fn take(&mut self, (id, from): (PartitionId, Offset)) -> Option<Chunk> {
        let at = self.0.iter().position(|(other, ..)| *other == id)?;
        let (_, offsets, chunk) = self.0.get_mut(at)?;
        let chunk = match offsets.contains(&from) {
            true => chunk.await.ok(),
            false => None,
        };
        self.0.swap_remove(at);
        chunk
    }
}

/// The batches of `runs` with records from `from` on, the first of them unpacked. What cannot be read
/// stays as it is, for the scan to report. So does the last batch, by which a read is known as history.
fn unpack_ahead(runs: Vec<Bytes>, from: Offset) -> Vec<Bytes> {
    let (mut ahead, mut bytes) = (Vec::new(), 0);
    let mut runs = runs.into_iter().peekable();
    while let Some(run) = runs.next() {
        let mut batches = Batches::new(run);
        while bytes < AHEAD_BYTES
            && let Some(Ok((header, batch))) = batches.next()
        {
            if header.next_offset() <= from {
                continue;
            }
            let is_last = batches.rest().is_empty() && runs.peek().is_none();
            let plain = (is_packed(&header) && !is_last)
                .then(|| recompress(&batch, Codec::None.into(), AHEAD_BYTES).ok());
            let batch = plain.flatten().map_or(batch, BytesMut::freeze);
            bytes += batch.len();
            ahead.push(batch);
        }
        ahead.extend(Some(batches.rest().clone()).filter(|rest| !rest.is_empty()));
    }
    ahead
}

#[cfg(test)]
mod tests {
    use mainstem_record::{
        Attributes, BatchBuilder, BatchOptions, LeaderEpoch, TimestampMs, records, stamp,
    };

    use super::*;

    /// Ten records of 1,000 bytes.
    fn packed(number: i64) -> BytesMut {
        let mut builder = BatchBuilder::new(BatchOptions {
            codec: Codec::Gzip,
            attributes: Attributes(0).with_mqtt(true),
            ..BatchOptions::default()
        });
        for offset in number * 10..number * 10 + 10 {
            let none: [(&[u8], Option<&[u8]>); 0] = [];
            let value = format!("{offset:1000}");
            builder.push_record(0, TimestampMs(offset), None, Some(value.as_bytes()), none);
        }
        let mut batch = builder.finish().expect("a batch");
        stamp(&mut batch, Offset(number * 10), LeaderEpoch(1));
        batch
    }

    #[test]
    fn unpacking_ahead_is_bounded_and_keeps_every_record() {
        let run = |numbers: Range<i64>| numbers.flat_map(packed).collect::<Bytes>();
        let mut runs = vec![run(0..3), run(3..40)];
        for (from, unpacked) in [(0, 13), (45, 13), (300, 9), (395, 0)] {
            runs = unpack_ahead(runs, Offset(from));
            let batches = runs.iter().cloned().flat_map(Batches::new);
            let (mut next, mut plain) = (from / 10 * 10, 0);
            for (header, batch) in batches.map(|it| it.expect("whole")) {
                plain += usize::from(!is_packed(&header));
                for record in records(&batch, 1 << 20).expect("records").iter() {
                    let record = record.expect("a record");
                    let value = format!("{next:1000}");
                    assert_eq!(
                        (record.offset.0, record.value),
                        (next, Some(value.as_bytes()))
                    );
                    next += 1;
                }
            }
            assert_eq!((next, plain), (400, unpacked), "from {from}");
        }
    }
}
