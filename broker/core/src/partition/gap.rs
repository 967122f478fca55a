//! Gaps: offsets without records, which an unclean recovery or compaction has left (decision 0054).
//!
//! A consumer's position moves only with the batches that the consumer receives. If no record
//! follows a gap, a Fetch therefore gets a control batch at the gap's last offset. Clients skip
//! that batch and commit after it, as after a transaction. The control batch is not stored, and
//! only Kafka clients receive it.

use bytes::Bytes;
use mainstem_log::{Chunk, Read};
use mainstem_record::{
    Attributes, BatchBuilder, BatchHeader, BatchOptions, LeaderEpoch, Marker, Offset, TimestampMs,
    stamp,
};

const COMMIT: Marker = Marker {
    commit: true,
    coordinator_epoch: 0,
};

/// Returns the response for the `chunk` that `read` has found. A chunk that skips offsets and holds
/// no record is replaced by a marker.
pub(super) fn with_gap_marker(chunk: Chunk, read: &Read) -> Chunk {
    // Only compaction empties batches, and compaction's output is not cached.
    if chunk.next <= read.from || chunk.from_cache && chunk.bytes > 0 {
        return chunk;
    }
    if let Some(records) = up_to_last_record(&chunk) {
        return records;
    }
    // The offsets without records may go on into a hidden gap.
    let next = chunk.next.min(read.end);
    let marker = marker(next.plus(-1));
    if next <= read.from || (marker.len() > read.bytes_max && !read.at_least_one_batch) {
        return Chunk::empty(read.from);
    }
    Chunk {
        bytes: marker.len(),
        batches: vec![marker],
        next,
        ..chunk
    }
}

/// Returns `chunk` without trailing empty batches, or `None` if all batches are empty. librdkafka
/// would fetch past the empty batches, but would not commit that position.
fn up_to_last_record(chunk: &Chunk) -> Option<Chunk> {
    chunk
        .batches
        .iter()
        .enumerate()
        .rev()
        .find_map(|(at, run)| {
            let mut position = 0;
            let mut last = None;
            while let Some(Ok(header)) = run.get(position..).map(BatchHeader::parse) {
                position += header.size_bytes();
                if header.record_count > 0 {
                    last = Some((position, header.next_offset()));
                }
            }
            let (length, next) = last?;
            let mut batches = chunk.batches.get(..=at)?.to_vec();
            batches.last_mut()?.truncate(length);
            Some(Chunk {
                bytes: batches.iter().map(Bytes::len).sum(),
                batches,
                next,
                from_cache: chunk.from_cache,
                aborted: chunk.aborted.clone(),
            })
        })
}

/// Builds a commit marker without a producer, which therefore ends no transaction.
fn marker(offset: Offset) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions {
        attributes: Attributes::default().with_control(true),
        ..BatchOptions::default()
    });
    let key = COMMIT.key();
    let value = COMMIT.value();
    builder.push_record(0, TimestampMs::NONE, Some(&key), Some(&value), []);
    let mut batch = builder.finish().expect("one small record makes a batch");
    // A client checks its position against the end of the last epoch that it saw (KIP-320). Every
    // epoch before a gap ends where the gap begins, and the epoch after the gap is forgotten if no
    // record follows. So the marker has no epoch.
    stamp(&mut batch, offset, LeaderEpoch::NONE);
    batch.freeze()
}

#[cfg(test)]
mod tests {
    use mainstem_record::{ControlType, RetainedBatch, UNCLEAN_GAP, check_stored, control_type};

    use super::*;

    fn read(from: i64, bytes_max: usize, at_least_one_batch: bool) -> Read {
        Read {
            from: Offset(from),
            bytes_max,
            at_least_one_batch,
            end: Offset(UNCLEAN_GAP),
        }
    }

    /// One run, as it is read from a file.
    fn chunk_of(batches: &[&Bytes]) -> Chunk {
        let last = BatchHeader::parse(batches[batches.len() - 1]).expect("a header");
        let run: Bytes = batches.iter().copied().flatten().copied().collect();
        Chunk {
            bytes: run.len(),
            batches: vec![run],
            next: last.next_offset(),
            from_cache: false,
            aborted: Vec::new(),
        }
    }

    #[test]
    fn gap_is_answered_with_a_marker_at_its_last_offset_if_there_is_room() {
        let gap = || Chunk::empty(Offset(UNCLEAN_GAP));
        let chunk = with_gap_marker(gap(), &read(7, 0, true));
        let batch = &chunk.batches[0];
        check_stored(batch).expect("a valid batch");
        let header = BatchHeader::parse(batch).expect("a header");
        assert_eq!(header.base_offset, Offset(UNCLEAN_GAP - 1));
        assert_eq!(header.leader_epoch, LeaderEpoch::NONE);
        assert!(header.attributes.is_control() && !header.has_producer());
        assert_eq!(control_type(batch, 1 << 10), Ok(Some(ControlType::Commit)));
        assert_eq!(
            (chunk.bytes, chunk.next),
            (batch.len(), Offset(UNCLEAN_GAP))
        );
        assert_eq!(with_gap_marker(gap(), &read(7, chunk.bytes, false)), chunk);
        let without_room = with_gap_marker(gap(), &read(7, chunk.bytes - 1, false));
        assert_eq!(without_room, Chunk::empty(Offset(7)));
        assert_eq!(
            with_gap_marker(gap(), &read(UNCLEAN_GAP, 1000, true)),
            gap()
        );
    }

    #[test]
    fn empty_batches_at_the_end_are_left_for_a_marker() {
        // Three records from `base` on, and what compaction leaves if it removes them.
        let batches = |base| {
            let mut builder = BatchBuilder::default();
            for _ in 0..3 {
                builder.push_record(0, TimestampMs(1), None, Some(b"v"), []);
            }
            let mut whole = builder.finish().expect("a batch");
            stamp(&mut whole, Offset(base), LeaderEpoch(0));
            let header = BatchHeader::parse(&whole).expect("a header");
            let emptied = RetainedBatch::new(&header, None, 0).finish();
            (whole.freeze(), emptied.expect("a batch").freeze())
        };
        let ((first, _), (_, second), (third, emptied)) = (batches(0), batches(3), batches(6));
        let fetched = |batches: &[&Bytes]| with_gap_marker(chunk_of(batches), &read(0, 1000, true));
        let all = [&first, &second, &third];
        assert_eq!(fetched(&all), chunk_of(&all));
        assert_eq!(fetched(&[&first, &second, &emptied]), chunk_of(&[&first]));
        assert_eq!(
            fetched(&[&second, &emptied]),
            chunk_of(&[&marker(Offset(8))])
        );
    }
}
