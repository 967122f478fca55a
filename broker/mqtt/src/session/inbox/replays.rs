//! The lanes of a session's `$replay` subscriptions.
//!
//! A replay follows its partitions with feeds of its own, which begin behind. So it goes live as any
//! feed does, without a gap or a repeat, and neither moves nor holds back the positions of the
//! session's other subscriptions. Nothing of it is shed, and QoS 0 keeps its place.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker_mapping::replay::ReplayStart;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId};

use super::{Feed, Inbox, QueueLimits, lane::Lane};
use crate::{
    delivery::{ReplayReader, ReplaySlot, Token},
    limits::REPLAY_QUEUE_BYTES,
    session::records::ReplayRecord,
};

/// One `$replay` subscription.
#[derive(Debug)]
pub(super) struct Replay {
    /// The subscription, as the client names it.
    filter: Arc<str>,
    pub(super) start: Arc<ReplayStart>,
    pub(super) lane: Lane,
    /// Where partitions without a feed go on: all of them while there is no connection.
    parked: BTreeMap<PartitionId, Offset>,
    /// Held while a feed is behind.
    slot: Option<ReplaySlot>,
    /// A task reads the log for it.
    is_reading: bool,
    /// What the last such task left for the next one.
    reader: Option<Box<ReplayReader>>,
}

// === impl Replay ===

impl Replay {
    /// Where each partition goes on.
    fn positions<'a>(
        &'a self,
        handed: impl Iterator<Item = &'a Token>,
    ) -> BTreeMap<PartitionId, Offset> {
        let own = handed.filter(|token| token.replay() == Some(self.start.number));
        let mut positions = self.parked.clone();
        positions.extend(self.lane.positions(own));
        positions
    }
}

// === impl Inbox ===

impl Inbox {
    /// Adds a replay that goes on at `positions`; its feeds are still to be added.
    pub(crate) fn add_replay(
        &mut self,
        (filter, start): (Arc<str>, Arc<ReplayStart>),
        positions: &[(PartitionId, Offset)],
        slot: Option<ReplaySlot>,
    ) {
        let limits = QueueLimits {
            bytes: self.own.limits.bytes.min(REPLAY_QUEUE_BYTES),
            lag: i64::MAX,
            ..self.own.limits
        };
        self.replays.reserve_exact(1);
        self.replays.push(Replay {
            filter,
            start,
            lane: Lane::new(limits, true),
            parked: positions.iter().copied().collect(),
            slot,
            is_reading: false,
            reader: None,
        });
    }

    /// Ends the replay of this name, if there is one, and drops what is queued of it.
    pub(crate) fn remove_replay(&mut self, filter: &str) {
        self.replays.retain(|replay| &*replay.filter != filter);
    }

    /// The names of the replays.
    pub(crate) fn replay_filters(&self) -> impl ExactSizeIterator<Item = &Arc<str>> {
        self.replays.iter().map(|replay| &replay.filter)
    }

    /// What must survive of the replays, together with what is in flight.
    pub(crate) fn replay_records(&self) -> Vec<ReplayRecord> {
        let record = |replay: &Replay| ReplayRecord {
            filter: replay.filter.to_string(),
            from_ms: replay.start.from_ms,
            positions: replay.positions(self.handed.iter()).into_iter().collect(),
        };
        self.replays.iter().map(record).collect()
    }

    pub(super) fn replay_mut(&mut self, number: u64) -> Option<&mut Replay> {
        let mut replays = self.replays.iter_mut();
        replays.find(|replay| replay.start.number == number)
    }

    /// Whether a replay follows a partition.
    pub(crate) fn has_replay_feed(&self, number: u64, partition: PartitionId) -> bool {
        self.replays.iter().any(|replay| {
            replay.start.number == number && replay.lane.feeds.contains_key(&partition)
        })
    }

    /// Makes a replay follow a partition. `feed` is given where it left off, if it has begun.
    pub(crate) fn add_replay_feed(
        &mut self,
        number: u64,
        partition: PartitionId,
        feed: impl FnOnce(Option<Offset>) -> Feed,
    ) {
        if let Some(replay) = self.replay_mut(number) {
            let left = replay.parked.remove(&partition);
            replay.lane.add_feed(partition, feed(left));
        }
    }

    /// A partition that a replay wants cannot be read yet.
    pub(crate) fn await_replay_feed(&mut self, number: u64, partition: PartitionId) {
        if let Some(replay) = self.replay_mut(number)
            && let Some(left) = replay.parked.get(&partition)
        {
            replay.lane.order.await_feed(partition, *left);
        }
    }

    /// Stops the replays' feeds of partitions that are not `is_open`. They keep their positions in
    /// those that still exist.
    pub(crate) fn close_replay_feeds(
        &mut self,
        is_open: impl Fn(PartitionId) -> bool,
        exists: impl Fn(PartitionId) -> bool,
    ) {
        for replay in &mut self.replays {
            let mut parked = replay.positions(self.handed.iter());
            replay.lane.retain_feeds(&is_open);
            let is_closed = |partition| !is_open(partition);
            replay
                .lane
                .remove(|_, delivery| is_closed(delivery.token.partition));
            parked.retain(|id, _| exists(*id) && !replay.lane.feeds.contains_key(id));
            replay.parked = parked;
        }
    }

    /// A replay that is behind and has room, and that no task reads for; the caller starts one.
    pub(crate) fn start_replay_reader(
        &mut self,
        slot: impl Fn() -> ReplaySlot,
    ) -> Option<Box<ReplayReader>> {
        let spare = self.flow.spare();
        for replay in self.replays.iter_mut().filter(|replay| !replay.is_reading) {
            if replay.lane.behind.is_empty() {
                (replay.slot, replay.reader) = (None, None);
            } else if replay.lane.room(spare) > 0 {
                replay.is_reading = true;
                replay.slot.get_or_insert_with(&slot);
                let new = || Box::new(ReplayReader::new(replay.filter.clone(), &replay.start));
                return Some(replay.reader.take().unwrap_or_else(new));
            }
        }
        None
    }

    /// Where a replay's task reads next, and how many messages at most.
    pub(crate) fn next_replay_read(
        &mut self,
        number: u64,
        image: impl FnOnce() -> Arc<Image>,
    ) -> Option<((PartitionId, Offset), usize)> {
        let spare = self.flow.spare();
        let lane = &mut self.replay_mut(number)?.lane;
        let (next, room) = (lane.next_behind(image)?, lane.room(spare));
        (room > 0).then_some((next, room))
    }

    /// A replay's task has nothing to read for now.
    pub(crate) fn stop_replay_reader(&mut self, reader: Box<ReplayReader>) {
        if let Some(replay) = self.replay_mut(reader.number()) {
            replay.is_reading = false;
            match replay.lane.behind.is_empty() {
                true => replay.slot = None,
                false => replay.reader = Some(reader),
            }
        }
    }

    pub(super) fn rewind_replays(&mut self) {
        for replay in &mut self.replays {
            replay.lane.rewind();
        }
    }

    /// The connection has ended: keeps the positions only.
    pub(super) fn park_replays(&mut self) {
        for replay in &mut self.replays {
            replay.parked = replay.positions(self.handed.iter());
            drop(replay.lane.clear());
            (replay.slot, replay.reader, replay.is_reading) = (None, None, false);
        }
    }
}
