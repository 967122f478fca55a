//! Giving up a queue, to read its messages from the log again.
//!
//! That must not change what the client gets. QoS 0 of other topics may have passed what was queued,
//! and the subscriptions may change before the second read. So up to where a feed had got, it brings
//! only the records that were queued, whatever their QoS is by then.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
};

use mainstem_record::{Offset, PartitionId};

use super::{Feed, Inbox, Mode, lane::Lane};
use crate::delivery::{Origin, Token};

/// What the feeds of a lane have to bring a second time.
#[derive(Debug, Default)]
pub(super) struct GivenUp(BTreeMap<PartitionId, Stretch>);

#[derive(Debug)]
struct Stretch {
    /// The records that were queued, in ascending runs. The first ones may have come again.
    queued: Vec<Range<Offset>>,
    /// Where the feed had got.
    end: Offset,
}

// === impl GivenUp ===

impl GivenUp {
    /// Whether a record is to be delivered; `None` if its feed meets it for the first time.
    pub(super) fn is_due(&self, partition: PartitionId, offset: Offset) -> Option<bool> {
        let runs = &self.0.get(&partition).filter(|it| offset < it.end)?.queued;
        let run = runs.get(runs.partition_point(|run| run.end <= offset));
        Some(run.is_some_and(|run| run.contains(&offset)))
    }

    /// The first offset that the feed of a partition has never met.
    pub(super) fn furthest(&self, partition: PartitionId, feed: &Feed) -> Offset {
        let stretch = self.0.get(&partition);
        stretch.map_or(feed.next(), |it| it.end.max(feed.next()))
    }

    /// Forgets the partitions whose feeds are gone, or are back where they were.
    pub(super) fn forget_passed(&mut self, feeds: &HashMap<PartitionId, Feed>) {
        self.0
            .retain(|id, stretch| feeds.get(id).is_some_and(|feed| feed.next() < stretch.end));
    }

    /// Notes the records that are dropped, before their feed moves back.
    fn add(&mut self, partition: PartitionId, feed: &Feed, mut queued: Vec<Range<Offset>>) {
        // Not where the dispatcher is: that moves back when the topic's isolation level changes.
        let (Mode::Live(next) | Mode::Behind(next)) = feed.mode;
        let mut end = next;
        if let Some(former) = self.0.remove(&partition) {
            let unread = former.queued.into_iter().filter(|run| run.end > next);
            queued.extend(unread.map(|run| run.start.max(next)..run.end));
            end = end.max(former.end);
        }
        queued.sort_unstable_by_key(|run| run.start);
        queued.dedup_by(|run, before| {
            let is_joined = run.start <= before.end;
            if is_joined {
                before.end = before.end.max(run.end);
            }
            is_joined
        });
        queued.shrink_to_fit();
        self.0.insert(partition, Stretch { queued, end });
    }
}

// === impl Lane ===

impl Lane {
    /// Drops what its feeds have queued. They fall behind, and read it from the log again.
    pub(super) fn rewind(&mut self) {
        let all = || self.acked_queue.iter().chain(&self.unacked_queue);
        // Retained messages stay, and must not get ahead of older ones.
        let retained = all().filter(|(_, it)| matches!(it.token.origin, Origin::Retained(_)));
        let kept_to = retained.map(|(sequence, _)| *sequence).max();
        let is_dropped = |sequence: u64, token: &Token| Some(sequence) > kept_to && token.is_fed();
        let mut dropped: BTreeMap<PartitionId, Vec<Range<Offset>>> = BTreeMap::new();
        for (sequence, token) in all().map(|(sequence, it)| (*sequence, &it.token)) {
            if is_dropped(sequence, token) && self.feeds.contains_key(&token.partition) {
                let records = dropped.entry(token.partition).or_default();
                records.push(token.offset..token.offset.next());
            }
        }
        self.remove(|sequence, it| {
            is_dropped(sequence, &it.token) && dropped.contains_key(&it.token.partition)
        });
        self.unacked_queue.shrink_to_fit();
        self.acked_queue.shrink_to_fit();
        for (partition, records) in dropped {
            if let Some(feed) = self.feeds.get(&partition) {
                let starts = records.iter().map(|record| record.start);
                let first = starts.fold(feed.next(), Offset::min);
                self.given_up.add(partition, feed, records);
                self.set_mode(partition, Mode::Behind(first));
                // A read of another partition that is in flight may now be ahead of its turn.
                self.read_limit = Some(Offset::ZERO);
            }
        }
        self.order.reset();
    }
}

// === impl Inbox ===

impl Inbox {
    /// Leaves out of `offsets` what a feed had settled before it gave its queue up.
    pub(crate) fn retain_due(
        &mut self,
        (replay, partition): (Option<u64>, PartitionId),
        offsets: &mut Vec<Offset>,
    ) {
        if let Some(lane) = self.lane_mut(replay) {
            offsets.retain(|offset| lane.given_up.is_due(partition, *offset) != Some(false));
        }
    }
}
