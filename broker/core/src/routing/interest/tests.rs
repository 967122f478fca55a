//! A partial answer never passes a reader's check if the answer lacks a record for that reader.

use std::{collections::VecDeque, ops::Range};

use mainstem_log::{Ends, Indexer};
use mainstem_peers::golden::PARTITION;
use mainstem_record::{
    BatchBuilder, BatchHeader, Batches, LeaderEpoch, Offset, RecordView, TimestampMs, records,
    stamp,
};
use proptest::prelude::*;

use super::*;
use crate::routing::read_wire::Answer;

/// Labels each record with its key.
struct ByKey;

impl Indexer for ByKey {
    fn labels(&mut self, _: &BatchHeader, record: &RecordView<'_>, add: &mut dyn FnMut(&[u8])) {
        add(record.key.unwrap_or_default());
    }

    fn fingerprint(&self, _: Range<Offset>) -> u64 {
        7
    }
}

fn matches(filter: &str, topic: &str) -> bool {
    let mut levels = topic.split('/');
    for part in filter.split('/') {
        if part == "#" {
            return true;
        }
        if levels
            .next()
            .is_none_or(|level| part != "+" && part != level)
        {
            return false;
        }
    }
    levels.next().is_none()
}

/// Sends the pending changes of `interest` through the wire format.
fn update(filter: &mut TailFilter, feed: &mut InterestFeed, interest: &Interest) {
    for update in feed.take_updates(interest) {
        let decoded = TailMessage::decode(&TailMessage::Update(update).encode());
        let Some(TailMessage::Update(update)) = decoded else {
            panic!("not an update: {decoded:?}");
        };
        filter.apply(update);
    }
}

/// Filters one batch with a record for each of `topics`. Returns the offsets that arrive.
fn select(filter: &TailFilter, topics: &[String]) -> (Vec<usize>, Option<Omitted>) {
    let mut builder = BatchBuilder::default();
    for topic in topics {
        let key = Some(topic.as_bytes());
        builder.push_record(0, TimestampMs(1), key, Some(&[0; 100]), []);
    }
    let mut batch = builder.finish().unwrap();
    stamp(&mut batch, Offset::ZERO, LeaderEpoch(0));
    let end = Offset(topics.len() as i64);
    let ends = Ends {
        log_start: Offset::ZERO,
        log_end: end,
        synced_end: end,
        committed_end: end,
        stable_end: end,
    };
    let read = Answer {
        batches: batch.to_vec().into(),
        ..Answer::empty(ends, end)
    };
    let selection = Selection::new(Box::new(ByKey), filter, Offset::ZERO, &read);
    let (_, received) = decode_tail_answer(&selection.finish().encode(PARTITION)).unwrap();
    let received = received.unwrap();
    assert_eq!(received.answer.next, end);
    let mut offsets = Vec::new();
    for (_, batch) in Batches::new(received.answer.batches).map(Result::unwrap) {
        for record in records(&batch, 0).unwrap().iter().map(Result::unwrap) {
            let offset = record.offset.0 as usize;
            assert_eq!(record.key, Some(topics[offset].as_bytes()));
            offsets.push(offset);
        }
    }
    (offsets, received.omitted)
}

fn name(level: &'static str) -> impl Strategy<Value = String> {
    prop::collection::vec(level, 1..4).prop_map(|levels| levels.join("/"))
}

fn any_filter() -> impl Strategy<Value = String> {
    (name("[ab+]?"), "(/#)?").prop_map(|(levels, rest)| levels + &rest)
}

proptest! {
    #[test]
    fn an_outdated_filter_hides_no_record(
        steps in prop::collection::vec((any_filter(), any::<bool>(), any::<bool>()), 1..12),
        topics in prop::collection::vec(name("[abc]?"), 1..12),
    ) {
        let interest = Interest::default();
        let mut feed = interest.feed();
        let mut copy = TailFilter::default();
        let mut present = VecDeque::new();
        for (filter, removes_oldest, is_sent) in steps {
            interest.add(&filter);
            present.push_back(filter);
            if removes_oldest {
                interest.remove(&present.pop_front().unwrap());
            }
            if is_sent {
                update(&mut copy, &mut feed, &interest);
            }
            let (arrived, omitted) = select(&copy, &topics);
            let Some(omitted) = omitted else {
                prop_assert_eq!(arrived.len(), topics.len());
                continue;
            };
            prop_assert!(interest.excludes(&omitted) || !is_sent);
            for (offset, topic) in topics.iter().enumerate() {
                for filter in present.iter().filter(|filter| matches(filter, topic)) {
                    let is_noticed = !interest.excludes(&omitted) && !omitted.excludes(filter);
                    prop_assert!(arrived.contains(&offset) || is_noticed);
                }
            }
        }
    }
}

#[test]
fn only_changes_are_sent_and_few_records_pass_a_large_filter_by_chance() {
    let interest = Interest::default();
    for number in 0..100_000 {
        interest.add(&format!("cmd/{number}/#"));
    }
    let mut feed = interest.feed();
    let mut copy = TailFilter::default();
    update(&mut copy, &mut feed, &interest);
    let topics = Vec::from_iter((99_000..101_000).map(|number| format!("cmd/{number}/reset")));
    let (arrived, _) = select(&copy, &topics);
    assert_eq!(arrived[..1000], Vec::from_iter(0..1000));
    assert!(arrived.len() < 1060, "{} records", arrived.len());

    for number in 0..1000 {
        let filter = format!("reply/{number}");
        interest.add(&filter);
        interest.remove(&filter);
    }
    assert_eq!(feed.take_updates(&interest), []);
}
