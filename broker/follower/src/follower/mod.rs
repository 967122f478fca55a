//! The cursors of one subscriber, and the order in which its partitions are read.

mod moves;
mod parked;
mod resume;
mod topics;

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use mainstem_broker_mapping::Handovers;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};
use rustc_hash::FxHashMap;

pub use self::topics::SharedTails;
use self::{moves::Moves, parked::Parked, topics::Topics};
use crate::{TailPosition, TopicTails};

/// The interval at which a partition that waits at a change of the routes is checked again. The
/// awaited tails may pass the change without a record for this follower, and then cause no wake-up.
const ROUTE_PAUSE: Duration = Duration::from_millis(500);
/// An offset above every record.
const NO_END: Offset = Offset(i64::MAX);

/// The positions of one subscriber in the partitions that it follows.
#[derive(Debug)]
pub struct LogFollower {
    topics: Topics,
    /// The partitions of `topics` in which the follower has not begun yet.
    deferred: BTreeMap<PartitionId, StartAt>,
    /// The followed partitions in which the follower's position differs from the tail's.
    cursors: FxHashMap<PartitionId, Cursor>,
    /// The partitions whose cursor is behind, in the order in which they are read.
    behind: VecDeque<PartitionId>,
    /// The positions in partitions that are not currently followed.
    parked: Parked,
    /// `None` unless the follower's moves are being tracked.
    moves: Option<Box<Moves>>,
    /// The version of the routes whose changes the follower has passed in all partitions.
    passed_routes: u64,
    /// False if the records have no MQTT topics, so that routes do not order them.
    follows_routes: bool,
    /// The number of records by which the follower may lag before QoS 0 is shed.
    lag_max: i64,
}

#[derive(Debug, Clone, Copy)]
struct Cursor {
    next: Offset,
    online_from: Offset,
    is_behind: bool,
    /// The partition is not read before this time of the node's clock.
    paused_until: Duration,
}

/// The reason for which a subscriber begins to follow a partition. A later variant skips more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartAt {
    /// The subscriber continues at its parked position, or at the start of its subscriptions.
    Left,
    /// Like `Left`, after a time without a connection.
    Resumed,
    /// The subscriber skips to the end.
    End,
}

/// The start of a subscriber in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Begin {
    /// The first offset that the subscriber is offered.
    pub next: Offset,
    /// QoS 0 below this offset was published while the subscriber had no connection, and is skipped.
    pub online_from: Offset,
}

/// A matching record, reduced to the fields that a follower needs.
pub trait Record {
    /// The record's offset.
    fn offset(&self) -> Offset;
    /// Whether the subscriber would get the record at QoS 0.
    fn is_at_most_once(&self) -> bool;
}

impl<T: Record> Record for &T {
    fn offset(&self) -> Offset {
        T::offset(self)
    }

    fn is_at_most_once(&self) -> bool {
        T::is_at_most_once(self)
    }
}

/// The follower's decision on a record, which the follower's owner carries out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// The record is delivered.
    Deliver,
    /// The record is counted as dropped: it has QoS 0, and the subscriber is too far behind.
    Shed,
}

/// The read that a follower needs next, or the time for which it needs none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextRead {
    /// The owner must do this read, and pass the matching records to [`LogFollower::read`].
    Read(ReadRequest),
    /// No read is needed before this time. With `None`, no read is needed until the follower
    /// changes.
    Wait(Option<Duration>),
}

/// One read for a follower that is behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadRequest {
    pub partition: PartitionId,
    /// The first offset to read.
    pub from: Offset,
    /// The offset from which records would not be offered yet.
    pub end: Offset,
    /// The tail's reader has seen the records below this offset.
    pub tail: Offset,
}

/// The result of offering some records to a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advance {
    /// The follower's new position.
    pub reached: Offset,
    /// Whether the owner has declined the record at that position.
    pub is_blocked: bool,
}

// === impl ReadRequest ===

impl ReadRequest {
    /// Creates a request without an end, for a read that no follower has asked for, such as a
    /// count.
    pub fn unbounded(partition: PartitionId, from: Offset) -> Self {
        Self {
            partition,
            from,
            end: NO_END,
            tail: from,
        }
    }
}

// === impl LogFollower ===

impl LogFollower {
    /// A follower of MQTT messages, which sheds QoS 0 that is more than `lag_max` records behind the tail.
    pub fn new(lag_max: i64) -> Self {
        Self {
            topics: Topics::Own(Vec::new()),
            deferred: BTreeMap::new(),
            cursors: FxHashMap::default(),
            behind: VecDeque::new(),
            parked: Parked::default(),
            moves: None,
            passed_routes: 0,
            follows_routes: true,
            lag_max,
        }
    }

    /// A follower of Kafka records, whose partitions never wait for each other.
    pub fn without_routes() -> Self {
        Self {
            follows_routes: false,
            ..Self::new(i64::MAX)
        }
    }

    /// Starts to follow the partitions of a topic that are not followed yet.
    ///
    /// The subscriber must already be known to the tails' readers. `begin` is called with each such
    /// partition and its parked position. If `begin` returns `None`, or the partition has no tail,
    /// the partition is deferred to a later call. No record is offered until the owner calls
    /// [`LogFollower::next_read`], so the owner can deliver retained messages first.
    pub fn follow(
        &mut self,
        tails: &Arc<TopicTails>,
        start: StartAt,
        mut begin: impl FnMut(PartitionId, Option<Offset>, StartAt) -> Option<Begin>,
    ) {
        self.moves = None;
        let place = self.place_of(tails.topic());
        let former = place.ok().map(|place| self.topics[place].clone());

        // Another caller may already have passed newer tails.
        let has_tail = |id: PartitionId| tails.get(id.index).is_some();
        let mut known = former.iter().flat_map(|former| former.partitions());
        let is_newest = known.all(|(id, tail)| tail.is_none() || has_tail(id));
        let tails = match &former {
            Some(former) if !is_newest => former,
            _ => tails,
        };
        self.topics.put(place, tails);
        if former.is_none() {
            self.cursors.reserve(tails.partition_count());
            self.behind.reserve(tails.partition_count());
        }

        for (partition, tail) in tails.partitions() {
            let deferred = self.deferred.remove(&partition);
            let had_tail = former
                .as_ref()
                .and_then(|former| former.get(partition.index));
            if deferred.is_none() && had_tail.is_some() {
                continue;
            }

            self.passed_routes = 0;
            let start = deferred.map_or(start, |deferred| deferred.max(start));
            let parked = self.parked.get(partition);
            let begun = tail.and_then(|_| begin(partition, parked, start));
            let Some(Begin { next, online_from }) = begun else {
                self.deferred.insert(partition, start);
                continue;
            };

            self.parked.remove(partition);
            let cursor = Cursor {
                next,
                online_from,
                is_behind: true,
                paused_until: Duration::ZERO,
            };
            self.set_cursor(partition, cursor);
        }
    }

    /// Stops following the topics that `keep` rejects, and parks the positions in those topics.
    pub fn park(&mut self, keep: impl Fn(TopicId) -> bool) {
        self.moves = None;
        // Cursors that the tails have passed would cost a look-up in every partition.
        self.shrink();
        let mut positions = self.positions();
        positions.retain(|(id, _)| !keep(id.topic) || self.tail(*id).is_none());
        positions.shrink_to_fit();
        self.parked = Parked::from_sorted(positions);
        self.unfollow(keep);
    }

    /// Forgets the topics that `keep` rejects, with their parked positions.
    pub fn forget(&mut self, keep: impl Fn(TopicId) -> bool) {
        self.moves = None;
        self.parked.retain(|id| keep(id.topic));
        self.unfollow(keep);
    }

    fn unfollow(&mut self, keep: impl Fn(TopicId) -> bool) {
        self.topics.retain(&keep);
        self.deferred.retain(|id, _| keep(id.topic));
        self.cursors.retain(|id, _| keep(id.topic));
        self.behind.retain(|id| keep(id.topic));
        self.shrink();
    }

    /// Sets the position in a partition that is not currently followed.
    pub fn park_at(&mut self, partition: PartitionId, next: Offset) {
        if self.tail(partition).is_none() {
            self.moves = None;
            self.parked.insert(partition, next);
        }
    }

    /// The topics that are followed or have parked positions, in order.
    pub fn topics(&self) -> Vec<TopicId> {
        let followed = self.topics.iter().map(|tails| tails.topic());
        let mut all: Vec<_> = followed
            .chain(self.parked.iter().map(|(id, _)| id.topic))
            .collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Whether the follower has begun in the first `count` partitions of a topic.
    pub fn follows_all(&self, topic: TopicId, count: usize) -> bool {
        let is_known = |place: usize| self.topics[place].partition_count() >= count;
        let index = PartitionIndex(0);
        let deferred = self.deferred.range(PartitionId { topic, index }..).next();
        self.place_of(topic).is_ok_and(is_known) && deferred.is_none_or(|(id, _)| id.topic != topic)
    }

    /// The number of partitions in which the follower has begun.
    pub fn followed_count(&self) -> usize {
        match &self.moves {
            Some(moves) => moves.followed_count,
            None => self.topics.partition_count() - self.deferred.len(),
        }
    }

    /// The partitions of followed topics in which the follower has not begun yet, in order.
    pub fn deferred(&self) -> impl Iterator<Item = PartitionId> {
        self.deferred.keys().copied()
    }

    /// The first offset of a partition that the follower has not passed, whether the partition is
    /// followed or parked.
    pub fn position(&self, partition: PartitionId) -> Option<Offset> {
        match self.tail(partition) {
            Some(tail) => Some(self.cursor(tail).next),
            None => self.parked.get(partition),
        }
    }

    /// [`LogFollower::position`] of every partition that has one, in order.
    pub fn positions(&self) -> Vec<(PartitionId, Offset)> {
        let mut all = Vec::with_capacity(self.followed_count() + self.parked.len());
        if let Topics::Shared(shared) = &self.topics
            && self.cursors.is_empty()
            && self.deferred.is_empty()
        {
            // Without look-ups in the loop, the processor loads many tails at a time.
            all.extend(shared.partitions().iter().map(|(id, tail)| match tail {
                Some(tail) => (*id, tail.done()),
                None => unreachable!("a partition without a tail is deferred"),
            }));
        } else {
            all.extend(self.followed());
        }
        all.extend_from_slice(&self.parked.list());
        if self.parked.len() > 0 && !self.topics.is_empty() {
            all.sort_unstable();
        }
        all
    }

    /// The position of each followed partition in which the follower is at the tail.
    pub fn at_tail(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        self.followed().filter(|(id, _)| !self.is_behind(*id))
    }

    /// The partitions in which the follower has a position and is not at the tail.
    pub fn off_tail(&self) -> impl Iterator<Item = PartitionId> {
        let parked = self.parked.iter().map(|(id, _)| id);
        self.behind.iter().copied().chain(parked)
    }

    /// For each followed partition, the offset from which every record will be offered, QoS 0 too.
    pub fn complete_from(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        self.tails().map(|tail| {
            let cursor = self.cursor(tail);
            let from = cursor.next.max(cursor.online_from).max(tail.begun());
            (tail.partition(), from)
        })
    }

    /// The partitions in which the follower skips QoS 0 records from a time without a connection,
    /// each with its [`Begin::online_from`]. That offset is `None` until the follower has begun there.
    pub fn online_from(&self) -> impl Iterator<Item = (PartitionId, Option<Offset>)> {
        let begun = self
            .cursors
            .iter()
            .filter(|(_, cursor)| cursor.online_from > Offset::ZERO)
            .map(|(id, cursor)| (*id, Some(cursor.online_from)));
        let deferred = self
            .deferred
            .iter()
            .filter(|(_, start)| **start != StartAt::Left);
        begun.chain(deferred.map(|(id, _)| (*id, None)))
    }

    /// Whether the follower is at the tail of every followed partition.
    #[inline]
    pub fn is_caught_up(&self) -> bool {
        self.behind.is_empty()
    }

    /// Whether the follower reads `partition` by itself, so that no records need to be pushed.
    #[inline]
    pub fn is_behind(&self, partition: PartitionId) -> bool {
        !self.is_caught_up() && self.cursors.get(&partition).is_some_and(|at| at.is_behind)
    }

    /// The tail and the follower's position, for each partition in which the follower is behind.
    pub fn behind(&self) -> impl Iterator<Item = (&TailPosition, Offset)> {
        let tails = self.behind.iter().filter_map(|id| self.tail(*id));
        tails.map(|tail| (&**tail, self.cursor(tail).next))
    }

    /// The follower's largest lag in any partition, in records.
    pub fn lag(&self) -> i64 {
        let lags = self.behind().map(|(tail, next)| tail.lag(next));
        lags.max().unwrap_or(0)
    }

    /// Whether a matching record is still to be offered, and would be delivered now.
    pub fn will_deliver(&self, partition: PartitionId, record: &impl Record) -> bool {
        self.tail(partition).is_some_and(|tail| {
            self.fate(tail, &self.cursor(tail), record, true) == Some(Fate::Deliver)
        })
    }

    /// Leaves the tail of a partition, so that further records are read instead of pushed. Returns
    /// the position, or `None` if the follower was not at that tail.
    pub fn fall_behind(&mut self, partition: PartitionId) -> Option<Offset> {
        let cursor = self.cursor(self.tail(partition)?);
        let next = (!cursor.is_behind).then_some(cursor.next)?;
        self.seek(partition, next);
        Some(next)
    }

    /// Leaves the tails of all partitions.
    pub fn fall_behind_everywhere(&mut self) {
        let positions: Vec<_> = self.at_tail().collect();
        for (partition, next) in positions {
            self.seek(partition, next);
        }
    }

    /// Continues reading a followed partition at `next`, which may be above or below the current
    /// position.
    pub fn seek(&mut self, partition: PartitionId, next: Offset) {
        let Some(mut cursor) = self.tail(partition).map(|tail| self.cursor(tail)) else {
            return;
        };
        if next < cursor.next {
            self.passed_routes = 0;
        }
        cursor.next = next;
        cursor.is_behind = true;
        self.set_cursor(partition, cursor);
    }

    /// Asks for no read of a partition before `until`, or before [`LogFollower::resume`].
    pub fn pause(&mut self, partition: PartitionId, until: Duration) {
        if let Some(cursor) = self.cursors.get_mut(&partition) {
            cursor.paused_until = until;
        }
    }

    /// Ends all pauses.
    pub fn resume(&mut self) {
        for partition in &self.behind {
            if let Some(cursor) = self.cursors.get_mut(partition) {
                cursor.paused_until = Duration::ZERO;
            }
        }
    }

    /// Makes `partition` the next one to read, if the follower is behind there.
    pub fn prefer(&mut self, partition: PartitionId) {
        if let Some(place) = self.behind.iter().position(|id| *id == partition) {
            self.behind.rotate_left(place);
        }
    }

    /// Returns the next read. The partitions that are behind take turns, and a partition that has
    /// reached the tail stays there.
    pub fn next_read(&mut self, image: &Image, now: Duration) -> NextRead {
        if self.is_caught_up() {
            return NextRead::Wait(None);
        }

        let handovers = self.handovers(image);
        let mut earliest = Duration::MAX;
        for _ in 0..self.behind.len() {
            let partition = self.behind[0];
            let Some(tail) = self.tail(partition) else {
                unreachable!("a partition that is behind is followed");
            };
            let mut cursor = self.cursor(tail);
            let begun = tail.begun();
            if cursor.next >= begun {
                cursor.is_behind = false;
                if cursor.is_redundant(tail) {
                    self.cursors.remove(&partition);
                    self.behind.pop_front();
                } else {
                    self.set_cursor(partition, cursor);
                }
                continue;
            }

            self.behind.rotate_left(1);
            let limit = handovers.as_ref().and_then(|all| all.limit(partition));
            let end = limit.unwrap_or(NO_END);
            if cursor.paused_until > now {
                earliest = earliest.min(cursor.paused_until);
            } else if cursor.next >= end {
                earliest = earliest.min(now + ROUTE_PAUSE);
            } else {
                return NextRead::Read(ReadRequest {
                    partition,
                    from: cursor.next,
                    end,
                    tail: begun,
                });
            }
        }

        self.shrink();
        NextRead::Wait((earliest < Duration::MAX).then_some(earliest))
    }

    /// Offers the matching records that the reader of `tail` has found, in order. `take` returns
    /// false if the owner is full. Returns `None` and offers nothing if the follower is not at that
    /// tail.
    pub fn push<T: Record>(
        &mut self,
        image: &Image,
        tail: &TailPosition,
        records: impl IntoIterator<Item = T>,
        take: impl FnMut(T, Fate) -> bool,
    ) -> Option<Advance> {
        let partition = tail.partition();
        // A stopped reader may still finish its round while the next reader runs.
        self.tail(partition)
            .filter(|own| std::ptr::eq(&raw const ***own, tail))?;
        let mut cursor = Some(self.cursor(tail)).filter(|cursor| !cursor.is_behind)?;
        let limit = self.route_limit(image, partition);
        let (stop, is_blocked) = self.offer(tail, &mut cursor, limit, records, take);
        // The cursor is kept until the tail has passed it. A position below a record that is
        // already in flight would repeat that record after a crash.
        cursor.next = stop.unwrap_or(cursor.next);
        cursor.is_behind = stop.is_some();
        self.set_cursor(partition, cursor);
        let reached = cursor.next;
        Some(Advance {
            reached,
            is_blocked,
        })
    }

    /// Offers all matching records of `range`, which was read for a [`ReadRequest`]. `take` is as for
    /// [`LogFollower::push`]. The result is `None` if the follower has moved since the request. A range that
    /// ends below its start moves the follower back to where the log now ends.
    pub fn read<T: Record>(
        &mut self,
        image: &Image,
        partition: PartitionId,
        range: Range<Offset>,
        records: impl IntoIterator<Item = T>,
        take: impl FnMut(T, Fate) -> bool,
    ) -> Option<Advance> {
        let is_asked = |cursor: &&Cursor| cursor.is_behind && cursor.next == range.start;
        let mut cursor = *self.cursors.get(&partition).filter(is_asked)?;

        let limit = self
            .route_limit(image, partition)
            .max(range.start)
            .min(range.end);
        let tail = self.tail(partition)?;
        let (stop, is_blocked) = self.offer(tail, &mut cursor, limit, records, take);
        cursor.next = stop.unwrap_or(limit);
        cursor.is_behind = is_blocked || cursor.next < tail.begun();
        self.set_cursor(partition, cursor);

        let reached = cursor.next;
        Some(Advance {
            reached,
            is_blocked,
        })
    }

    /// Drops the cursors that the tails have passed.
    pub fn shrink(&mut self) {
        if !self.is_caught_up() || self.cursors.capacity() == 0 {
            return;
        }
        let mut cursors = std::mem::take(&mut self.cursors);
        cursors.retain(|id, cursor| {
            self.tail(*id)
                .is_some_and(|tail| !cursor.is_redundant(tail))
        });
        if cursors.capacity() > 4 * cursors.len().max(1) {
            cursors.shrink_to_fit();
            self.behind = VecDeque::new();
        }
        self.cursors = cursors;
    }

    /// Offers `records` to `take`. Returns the offset at which the offering stopped early, if it
    /// did, and whether `take` declined a record.
    fn offer<T: Record>(
        &self,
        tail: &TailPosition,
        cursor: &mut Cursor,
        limit: Offset,
        records: impl IntoIterator<Item = T>,
        mut take: impl FnMut(T, Fate) -> bool,
    ) -> (Option<Offset>, bool) {
        for record in records {
            let offset = record.offset();
            if offset < cursor.next {
                continue;
            }
            if offset >= limit {
                return (Some(limit.max(cursor.next)), false);
            }
            if let Some(fate) = self.fate(tail, cursor, &record, cursor.is_behind)
                && !take(record, fate)
            {
                return (Some(offset), true);
            }
            cursor.next = offset.next();
        }
        (None, false)
    }

    /// Decides the fate of a record. Returns `None` if the record is not offered at all.
    #[inline]
    fn fate(
        &self,
        tail: &TailPosition,
        cursor: &Cursor,
        record: &impl Record,
        may_be_late: bool,
    ) -> Option<Fate> {
        let offset = record.offset();
        if offset < cursor.next || (record.is_at_most_once() && offset < cursor.online_from) {
            return None;
        }
        let is_shed = may_be_late && record.is_at_most_once() && tail.lag(offset) > self.lag_max;
        Some(if is_shed { Fate::Shed } else { Fate::Deliver })
    }

    /// The offset from which a partition has to wait for other partitions (I-MQTT-9).
    fn route_limit(&mut self, image: &Image, partition: PartitionId) -> Offset {
        let limit = self.handovers(image).and_then(|all| all.limit(partition));
        limit.unwrap_or(NO_END)
    }

    /// The changes of the routes that the follower has not passed.
    fn handovers<'i>(&mut self, image: &'i Image) -> Option<Handovers<'i>> {
        let version = image.mqtt_routes.version();
        if self.passed_routes == version || !self.follows_routes {
            return None;
        }
        let handovers = Handovers::new(image, |partition| self.unread(partition));
        if handovers.is_none() {
            self.passed_routes = version;
        }
        handovers
    }

    /// The offsets of a partition that the follower has yet to pass, for deciding whether a change
    /// of the routes must wait.
    fn unread(&self, partition: PartitionId) -> Option<Range<Offset>> {
        if let Some(tail) = self.tail(partition) {
            return Some(self.cursor(tail).next..tail.known_end());
        }
        // A deferred partition in which the follower will resume may have any number of records.
        let parked = self.parked.get(partition);
        match self.deferred.get(&partition)? {
            StartAt::Left => None,
            StartAt::Resumed => Some(parked.unwrap_or(Offset::ZERO)..NO_END),
            StartAt::End => Some(parked?..NO_END),
        }
    }

    fn place_of(&self, topic: TopicId) -> Result<usize, usize> {
        let topics = &self.topics;
        topics.binary_search_by_key(&topic, |tails| tails.topic())
    }

    /// The tail of a partition in which the follower has begun.
    fn tail(&self, partition: PartitionId) -> Option<&Arc<TailPosition>> {
        let tails = &self.topics[self.place_of(partition.topic).ok()?];
        let tail = tails.get(partition.index)?;
        if self.deferred.contains_key(&partition) {
            return None;
        }

        Some(tail)
    }

    fn tails(&self) -> impl Iterator<Item = &Arc<TailPosition>> {
        let all = self.topics.tails();
        all.filter(|tail| !self.deferred.contains_key(&tail.partition()))
    }

    fn followed(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        let tails = self.tails();
        tails.map(|tail| (tail.partition(), self.cursor(tail).next))
    }

    /// The cursor in the partition of `tail`. If none is stored, it is derived from the tail.
    fn cursor(&self, tail: &TailPosition) -> Cursor {
        let at_tail = Cursor {
            next: tail.done(),
            online_from: Offset::ZERO,
            is_behind: false,
            paused_until: Duration::ZERO,
        };
        match self.cursors.get(&tail.partition()) {
            Some(cursor) if cursor.is_behind => *cursor,
            Some(cursor) => Cursor {
                next: cursor.next.max(at_tail.next),
                online_from: cursor.online_from,
                ..at_tail
            },
            None => at_tail,
        }
    }

    fn set_cursor(&mut self, partition: PartitionId, cursor: Cursor) {
        self.note_move(partition);
        let former = self.cursors.insert(partition, cursor);
        let was_behind = former.is_some_and(|former| former.is_behind);
        if cursor.is_behind && !was_behind {
            self.behind.push_back(partition);
        } else if was_behind && !cursor.is_behind {
            // The partition that was just read is at one end of the queue.
            if self.behind.back() == Some(&partition) {
                self.behind.pop_back();
            } else if let Some(place) = self.behind.iter().position(|id| *id == partition) {
                self.behind.remove(place);
            }
        }
    }
}

// === impl Cursor ===

impl Cursor {
    /// Whether the tail's position implies this cursor, so that the cursor need not be stored.
    fn is_redundant(&self, tail: &TailPosition) -> bool {
        !self.is_behind && self.next.max(self.online_from) <= tail.done()
    }
}

#[cfg(test)]
pub(crate) mod tests;
