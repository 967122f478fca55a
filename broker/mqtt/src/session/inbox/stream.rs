//! A delivery stream is a follower of the log and the queue that the follower fills. A session has
//! one stream for all plain subscriptions, and one for each replay.

use std::{collections::VecDeque, ops::Range, time::Duration};

use mainstem_broker_follower::{Fate, LogFollower, NextRead, ReadRequest, TailPosition};
use mainstem_env::Timeline;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId, TopicId};

use super::{
    QueueLimits,
    budget::Allowance,
    delivery::{Delivery, Token},
    matcher::Matcher,
    queue::DeliveryQueue,
    unread::Unread,
};
use crate::session::retained::PendingRetained;

/// The id of a stream within a session: the number of the replay, or `None` for the plain
/// subscriptions.
pub(crate) type StreamId = Option<u64>;

/// A session's read position in the log and the delivery queue that the reads fill, for the plain
/// subscriptions or for one `$replay` subscription.
#[derive(Debug)]
pub(super) struct DeliveryStream {
    id: StreamId,
    pub(super) queue: DeliveryQueue,
    pub(super) follower: LogFollower,
    /// True while a read of the log for this delivery stream is in flight.
    pub(super) is_reading: bool,
    /// The node's monotonic time at which to retry, after a log read for counting the backlog or
    /// reloading evicted messages has failed.
    retry_at: Duration,
    /// The copy of the subscriptions that the last catch-up read matched records against, kept
    /// while more reads are likely.
    matcher: Option<Box<Matcher>>,
    /// The bytes of the partly consumed reads in the matcher, also while a read has the matcher.
    unread_bytes: usize,
}

/// One read of the log for a session's delivery stream, with the subscriptions to match. A stream
/// has at most one read in flight.
#[derive(Debug)]
pub(crate) struct ReadJob {
    pub(crate) stream: StreamId,
    pub(crate) purpose: ReadPurpose,
    pub(crate) matcher: Box<Matcher>,
}

/// The reason why a session reads the log: to catch up, to count its backlog, or to reload evicted
/// messages.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadPurpose {
    /// The session is behind in the log, and the delivery queue has room for this many messages.
    CatchUp(ReadRequest, usize),
    /// The session reads ahead to count its undelivered messages against the backlog limits.
    Count(ReadRequest),
    /// The session reads queued messages again that were evicted from memory. The list of their
    /// partitions and offsets is not empty.
    Reload(Vec<(PartitionId, Offset)>),
}

/// The deliveries that a read of the log has found for a session's subscriptions, in a range of
/// offsets of one partition.
#[derive(Debug)]
pub(crate) struct MatchedRange {
    pub(crate) partition: PartitionId,
    pub(crate) range: Range<Offset>,
    pub(crate) deliveries: Vec<Delivery>,
}

/// The counts of the messages that a session's catch-up read has queued, shed or found expired.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReadCounts {
    /// The session's new read position in the partition. The messages from there on are not
    /// counted.
    pub(crate) reached: Offset,
    pub(crate) queued: u64,
    /// The number of QoS 0 messages that this one catch-up read has dropped, because the session is
    /// too far behind the log.
    pub(crate) shed: u64,
    pub(crate) expired: u64,
}

impl ReadPurpose {
    /// Returns the partition and offset at which the session's read of the log begins, as a read
    /// request.
    pub(crate) fn request(&self) -> ReadRequest {
        match self {
            Self::CatchUp(request, _) | Self::Count(request) => *request,
            Self::Reload(records) => ReadRequest::unbounded(records[0].0, records[0].1),
        }
    }
}

impl DeliveryStream {
    pub(super) fn new(id: StreamId, limits: QueueLimits) -> Self {
        Self {
            id,
            queue: DeliveryQueue::new(limits, id.is_some()),
            follower: LogFollower::new(limits.lag),
            is_reading: false,
            retry_at: Duration::ZERO,
            matcher: None,
            unread_bytes: 0,
        }
    }

    /// Returns the memory that the stream holds.
    pub(super) fn held(&self) -> usize {
        self.queue.held() + self.unread_bytes
    }

    /// Frees the memory of all that the stream can read from the log again.
    pub(super) fn evict(&mut self) {
        self.queue.evict();
        self.forget_unread();
    }

    fn forget_unread(&mut self) {
        if let Some(matcher) = &mut self.matcher {
            matcher.unread = Unread::default();
            self.unread_bytes = 0;
        }
    }

    /// Whether the stream has nothing to read from the log.
    pub(super) fn is_caught_up(&self) -> bool {
        self.follower.is_caught_up() && !self.queue.has_evicted()
    }

    /// Queues the messages that the dispatcher of `tail` has matched, as far as they fit. Returns
    /// whether the session has work to do.
    pub(super) fn push_live(
        &mut self,
        image: &Image,
        tail: &TailPosition,
        deliveries: impl IntoIterator<Item = Delivery>,
        allowance: &mut Allowance,
        mut retained: Option<&mut PendingRetained>,
    ) -> bool {
        let queue = &mut self.queue;
        let enqueue = |delivery, _| {
            queue
                .push(delivery, allowance, retained.as_deref_mut())
                .is_ok()
        };
        let advance = self.follower.push(image, tail, deliveries, enqueue);
        advance.is_some()
    }

    /// Queues the messages of a catch-up read of the log, as far as they fit. Returns `None` if the
    /// stream's position has moved since the read began.
    pub(super) fn push_read(
        &mut self,
        image: &Image,
        read: MatchedRange,
        time: &Timeline,
        allowance: &mut Allowance,
        mut retained: Option<&mut PendingRetained>,
    ) -> Option<ReadCounts> {
        let mut counts = ReadCounts {
            reached: read.range.start,
            queued: 0,
            shed: 0,
            expired: 0,
        };
        let enqueue = |delivery: Delivery, fate| {
            if delivery.message.has_expired(time) {
                counts.expired += 1;
            } else if fate == Fate::Shed && !allowance.is_excused {
                counts.shed += 1;
            } else if self
                .queue
                .push(delivery, allowance, retained.as_deref_mut())
                .is_ok()
            {
                counts.queued += 1;
                allowance.has_spared |= fate == Fate::Shed;
            } else {
                return false;
            }
            true
        };

        let follower = &mut self.follower;
        let advance = follower.read(image, read.partition, read.range, read.deliveries, enqueue)?;
        counts.reached = advance.reached;
        Some(counts)
    }

    /// Returns the next read of the log that fills the delivery queue. If there is none, the error
    /// is the time at which to ask again, or `None` if something else will wake the session. If
    /// `may_follow` is false, only evicted messages are read.
    pub(super) fn next_read(
        &mut self,
        image: &Image,
        now: Duration,
        allowance: &Allowance,
        may_follow: bool,
    ) -> Result<ReadJob, Option<Duration>> {
        let room = self.queue.room_to_pin(allowance);
        let bytes_max = allowance.read_bytes();
        if self.is_reading || room == 0 {
            return Err(None);
        }
        if self.queue.has_evicted() {
            let purpose = ReadPurpose::Reload(self.queue.first_evicted(room));
            return self.start_read(purpose, bytes_max, now);
        }
        if !may_follow {
            return Err(None);
        }
        match self.follower.next_read(image, now) {
            NextRead::Read(request) => Ok(self.job(ReadPurpose::CatchUp(request, room), bytes_max)),
            NextRead::Wait(until) => {
                self.drop_idle_matcher();
                Err(until)
            }
        }
    }

    /// Starts a read of the log that counts the backlog or reloads evicted messages. Fails if a
    /// read is in flight, or with the retry time if the last one has just failed.
    pub(super) fn start_read(
        &mut self,
        purpose: ReadPurpose,
        bytes_max: usize,
        now: Duration,
    ) -> Result<ReadJob, Option<Duration>> {
        if self.is_reading {
            return Err(None);
        }
        if now < self.retry_at {
            return Err(Some(self.retry_at));
        }
        Ok(self.job(purpose, bytes_max))
    }

    fn job(&mut self, purpose: ReadPurpose, bytes_max: usize) -> ReadJob {
        self.is_reading = true;
        let mut matcher = self.matcher.take().unwrap_or_default();
        matcher.bytes_max = bytes_max;
        ReadJob {
            stream: self.id,
            purpose,
            matcher,
        }
    }

    /// Notes that the delivery stream's read of the log has ended, so that the next may start. A
    /// failed read is not repeated before `retry_at`. The rest of the read is kept if it fits into
    /// `spare` bytes.
    pub(super) fn end_read(&mut self, job: ReadJob, retry_at: Option<Duration>, spare: usize) {
        match (job.purpose, retry_at) {
            (ReadPurpose::CatchUp(request, _), Some(at)) => {
                self.follower.pause(request.partition, at);
            }
            (_, Some(at)) => self.retry_at = at,
            (_, None) => {}
        }
        self.is_reading = false;
        self.unread_bytes = job.matcher.unread.bytes();
        self.matcher = Some(job.matcher);
        if self.unread_bytes > spare {
            self.forget_unread();
        }
        self.drop_idle_matcher();
        self.follower.shrink();
    }

    fn drop_idle_matcher(&mut self) {
        let is_idle = self.follower.is_caught_up();
        if is_idle {
            self.forget_unread();
        }
        self.matcher
            .take_if(|matcher| is_idle && matcher.is_cheap_to_rebuild());
    }

    /// Returns the records that are chosen for the client and not yet in flight. `handed` lists the
    /// messages of the whole session that have left the queues.
    pub(super) fn unsent(
        &self,
        handed: &VecDeque<Token>,
    ) -> impl Iterator<Item = (PartitionId, Offset)> {
        let own = handed
            .iter()
            .filter(|token| token.is_from_own_follower() && token.replay() == self.id)
            .map(|token| (token.partition, token.offset));
        self.queue.unsent().chain(own)
    }

    /// Returns the log positions to store for this delivery stream: for each partition, sorted, the
    /// lowest offset that has not been sent to the client (I-MQTT-1).
    pub(super) fn positions(&self, handed: &VecDeque<Token>) -> Vec<(PartitionId, Offset)> {
        self.lowered_to_unsent(self.follower.positions(), handed)
    }

    /// Returns those of [`Self::positions`] that [`LogFollower::moved`] names.
    pub(super) fn moved_positions(
        &self,
        handed: &VecDeque<Token>,
    ) -> Option<Vec<(PartitionId, Offset)>> {
        let positions = self
            .follower
            .moved()?
            .iter()
            .filter_map(|id| Some((*id, self.follower.position(*id)?)));
        Some(self.lowered_to_unsent(positions.collect(), handed))
    }

    fn lowered_to_unsent(
        &self,
        mut positions: Vec<(PartitionId, Offset)>,
        handed: &VecDeque<Token>,
    ) -> Vec<(PartitionId, Offset)> {
        for (partition, offset) in self.unsent(handed) {
            if let Ok(place) = positions.binary_search_by_key(&partition, |(id, _)| *id) {
                positions[place].1 = offset.min(positions[place].1);
            }
        }
        positions
    }

    /// Stops reading the Kafka topics for which `keep` returns false, and remembers the lowest
    /// unsent offset of each partition for resuming.
    pub(super) fn park(&mut self, handed: &VecDeque<Token>, keep: impl Fn(TopicId) -> bool) {
        self.follower.park(&keep);
        for (partition, offset) in Vec::from_iter(self.unsent(handed)) {
            if self.follower.position(partition) > Some(offset) {
                self.follower.park_at(partition, offset);
            }
        }
    }

    /// Drops the delivery queue when the connection ends, and keeps the log positions. Returns the
    /// queued messages of QoS 1 and 2.
    pub(super) fn detach(
        &mut self,
        handed: &VecDeque<Token>,
    ) -> impl Iterator<Item = Delivery> + use<> {
        self.park(handed, |_| false);
        self.is_reading = false;
        self.retry_at = Duration::ZERO;
        self.matcher = None;
        self.unread_bytes = 0;
        self.queue.clear()
    }
}
