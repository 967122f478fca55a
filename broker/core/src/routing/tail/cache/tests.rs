//! What a tail keeps of its leader's responses, and what it gives to readers.

use mainstem_record::{BatchBuilder, LeaderEpoch, PartitionIndex, TimestampMs, TopicId, stamp};

use super::*;
use crate::routing::read_wire::Answer;

/// A batch of two records.
fn batch(base: i64) -> Vec<u8> {
    let mut builder = BatchBuilder::default();
    for _ in 0..2 {
        builder.push_record(0, TimestampMs(1), None, Some(b"v"), []);
    }
    let mut batch = builder.finish().unwrap();
    stamp(&mut batch, Offset(base), LeaderEpoch(0));
    batch.to_vec()
}

fn batches(bases: &[i64]) -> Vec<u8> {
    bases.iter().flat_map(|base| batch(*base)).collect()
}

#[test]
fn reads_span_chunks_and_stop_at_limits_and_holes() {
    let run = |base: i64| Bytes::from(batches(&[base, base + 2]));
    let chunk = |base: i64| CachedChunk {
        offsets: Offset(base)..Offset(base + 4),
        batches: run(base),
        omitted: None,
    };
    let state = TailState {
        chunks: [10, 14, 30].map(chunk).into(),
        ..TailState::default()
    };
    let size = batch(0).len();
    let read = |from, end, bytes_max, at_least_one_batch| {
        let read = Read {
            from: Offset(from),
            bytes_max,
            at_least_one_batch,
            end: Offset(end),
        };
        state.read(&read).map(|it| (it.batches.concat(), it.next.0))
    };
    assert_eq!(
        read(13, 34, 9 * size, true),
        Some((batches(&[12, 14, 16]), 18))
    );
    assert_eq!(
        read(10, 34, 3 * size + 1, true),
        Some((batches(&[10, 12, 14]), 16))
    );
    assert_eq!(read(10, 14, 9 * size, true), Some((batches(&[10, 12]), 14)));
    assert_eq!(read(11, 34, 1, true), Some((batches(&[10]), 12)));
    assert_eq!(read(11, 34, 1, false), Some((Vec::new(), 11)));
    assert_eq!(read(9, 34, size, true), None);
    assert_eq!(read(18, 34, size, true), None);
}

#[test]
fn responses_to_a_repeated_request_give_each_batch_once() {
    let tail = Tail::new(PartitionId {
        topic: TopicId(uuid::Uuid::from_u128(1)),
        index: PartitionIndex(0),
    });
    // The ends, then responses that overlap the previous one, or end before it does.
    let responses: [(&[i64], i64); 5] = [
        (&[], 10),
        (&[10], 12),
        (&[10, 12], 14),
        (&[10], 12),
        (&[12, 14], 16),
    ];
    for (bases, next) in responses {
        let next = Offset(next);
        let ends = Ends {
            log_start: Offset::ZERO,
            log_end: next,
            synced_end: next,
            committed_end: next,
            stable_end: next,
        };
        tail.take(TailAnswer::whole(Answer {
            batches: batches(bases).into(),
            ..Answer::empty(ends, next)
        }));
    }
    for (from, bases) in [(10, &[10, 12, 14][..]), (12, &[12, 14]), (15, &[14])] {
        let read = Read {
            from: Offset(from),
            bytes_max: 1 << 20,
            at_least_one_batch: true,
            end: Offset(16),
        };
        let found = tail.state.lock().read(&read).unwrap();
        assert_eq!(found.batches.concat(), batches(bases), "from {from}");
        assert_eq!(found.next, Offset(16));
    }
}
