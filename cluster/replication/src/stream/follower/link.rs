//! The follower's side of one open stream from a leader.

mod producer_state;
mod receive;
mod slices;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;
use mainstem_env::BoxFuture;
use mainstem_log::{
    AppendError, AppendTicket, Appended, Moved, Partition, PartitionError, Subscription,
};
use mainstem_peers::{StreamEnd, StreamReceiver, StreamSender};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, SegmentId};

use self::slices::SlicedFrame;
use super::{credit::Credit, session::Session};
use crate::{
    stream::{REJECTED_RETRY, Replicas, StreamError, until, when},
    wire::{AckOf, FollowOf, FollowerSays, ReadersOf, SEGMENTS_MAX, WantOf},
};

/// The follower's state of one stream.
pub(super) struct FollowerStream<'a, R> {
    session: &'a Session<R>,
    sender: &'a StreamSender,
    /// Partitions whose logs have moved.
    moved: Arc<Moved>,
    followed: BTreeMap<PartitionId, Followed>,
    by_segment: BTreeMap<SegmentId, PartitionId>,
    /// The appends that were passed to the log, in order, and the credit to return after each
    /// frame.
    writes: VecDeque<InFlightItem>,
    credit: Credit,
    sliced: SlicedFrame,
    /// The partitions that the leader or the log has rejected, which are retried at the next image
    /// or at `retry_at`.
    to_retry: BTreeSet<PartitionId>,
    retry_at: Option<Duration>,
    /// The partitions that lack the producer state at their segment's base offset.
    without_producer_state: VecDeque<PartitionId>,
    incoming: Option<IncomingProducerState>,
    installing: Option<BoxFuture<'static, Installed>>,
    // The following fields hold the messages that wait to be sent.
    follows: Vec<FollowOf>,
    unfollows: Vec<SegmentId>,
    readers: Vec<ReadersOf>,
    acks: Vec<AckOf>,
    want: Option<WantOf>,
    has_unanswered_slice: bool,
}

/// A segment that is followed.
struct Followed {
    segment: SegmentId,
    epoch: LeaderEpoch,
    /// The offset at which the next append must begin.
    next: Offset,
    /// The last acknowledged offset.
    acked: Offset,
    /// The high watermark that the leader has sent. `reported_hw` is the part that was passed to
    /// the local log.
    high_watermark: Offset,
    reported_hw: Offset,
    /// The number of appends that the log has received and not yet answered.
    in_flight: usize,
    /// True if the segment must be followed again once no append is in flight.
    is_broken: bool,
    /// True after a new Follow, while appends that the leader sent earlier are skipped.
    is_resuming: bool,
    /// Whether the leader was told that this replica has readers.
    has_readers: bool,
    log: Partition,
    _subscription: Subscription,
}

enum InFlightItem {
    Append {
        ticket: AppendTicket,
        id: PartitionId,
        segment: SegmentId,
    },
    Frame(usize),
}

/// The producer state at the base offset of a segment, while the state is being received.
struct IncomingProducerState {
    id: PartitionId,
    segment: SegmentId,
    bytes: BytesMut,
}

struct Installed {
    id: PartitionId,
    result: Result<(), PartitionError>,
}

// === impl FollowerStream ===

impl<'a, R: Replicas> FollowerStream<'a, R> {
    pub(super) fn new(session: &'a Session<R>, sender: &'a StreamSender, credit: Credit) -> Self {
        Self {
            session,
            sender,
            moved: Arc::default(),
            followed: BTreeMap::new(),
            by_segment: BTreeMap::new(),
            writes: VecDeque::new(),
            credit,
            sliced: SlicedFrame::new(&session.env),
            to_retry: BTreeSet::new(),
            retry_at: None,
            without_producer_state: VecDeque::new(),
            incoming: None,
            installing: None,
            follows: Vec::new(),
            unfollows: Vec::new(),
            readers: Vec::new(),
            acks: Vec::new(),
            want: None,
            has_unanswered_slice: false,
        }
    }

    /// Follows `ids`, and any partitions that the session adds, until the stream ends. Returns the
    /// reason if a send fails or the leader violates the protocol.
    pub(super) async fn run(
        &mut self,
        receiver: &mut StreamReceiver,
        ids: &mut BTreeSet<PartitionId>,
    ) -> Option<StreamError> {
        self.update_following(ids);
        loop {
            self.request_producer_state();
            self.release_written_frames();
            if let Err(end) = self.send_pending().await {
                return (end != StreamEnd::Finished).then_some(StreamError::NotSent(end));
            }

            tokio::select! {
                biased;
                moved = self.moved.next() => self.queue_acks(&moved),
                changed = self.session.changed.next() => {
                    ids.extend(changed.iter().copied());
                    self.update_following(&changed);
                }
                answer = oldest_append(&mut self.writes) => self.complete_append(answer),
                installed = when(&mut self.installing) => {
                    self.installing = None;
                    self.installed(&installed);
                }
                () = until(&self.session.env, self.retry_at) => {
                    self.retry_at = None;
                    let to_retry = std::mem::take(&mut self.to_retry);
                    self.update_following(&to_retry);
                }
                message = receiver.recv() => {
                    let message = message?;
                    if let Err(why) = self.handle_message(message).await {
                        return Some(why);
                    }
                }
            }
        }
    }

    // === whom to follow ===

    /// Starts or stops following each of `ids`, as the host's current state requires.
    fn update_following(&mut self, ids: &BTreeSet<PartitionId>) {
        for id in ids {
            self.to_retry.remove(id);
            let following = self
                .session
                .replicas
                .following(*id)
                .filter(|target| target.leader == self.session.leader);
            let before = self.followed.get(id).map(|followed| followed.segment);
            match (before, following) {
                (Some(before), Some(position)) if before == position.segment => continue,
                (Some(before), _) => {
                    self.forget(*id);
                    self.unfollows.push(before);
                }
                (None, _) => {}
            }

            if following.is_some() {
                self.start_following(*id);
            }
        }
    }

    fn start_following(&mut self, id: PartitionId) {
        let replicas = &self.session.replicas;
        let Some(log) = replicas.log(id) else {
            return self.retry_later(id, REJECTED_RETRY);
        };
        // The subscription comes first, so that no change is missed.
        let subscription = log.subscribe_moved(&self.moved);
        let Some(position) = replicas.following(id) else {
            return self.retry_later(id, REJECTED_RETRY);
        };

        let followed = Followed {
            segment: position.segment,
            epoch: position.epoch,
            next: position.log_end,
            acked: position.leo,
            high_watermark: Offset(-1),
            reported_hw: Offset(-1),
            in_flight: 0,
            is_broken: false,
            is_resuming: false,
            has_readers: false,
            log,
            _subscription: subscription,
        };
        self.by_segment.insert(position.segment, id);
        self.followed.insert(id, followed);

        if position.needs_producer_state {
            self.without_producer_state.push_back(id);
            return;
        }
        self.follows.push(FollowOf {
            partition: id,
            segment: position.segment,
            epoch: position.epoch,
            leo: position.leo,
            log_end: position.log_end,
        });
    }

    fn forget(&mut self, id: PartitionId) {
        if let Some(followed) = self.followed.remove(&id) {
            self.by_segment.remove(&followed.segment);
            self.follows.retain(|follow| follow.partition != id);
            self.acks.retain(|ack| ack.segment != followed.segment);
            let incoming = self.incoming.as_ref();
            if incoming.is_some_and(|incoming| incoming.id == id) {
                self.incoming = None;
                self.want = None;
            }
        }
    }

    /// Stops following a partition, and retries after `pause`, or earlier if an image changes the
    /// partition.
    fn retry_later(&mut self, id: PartitionId, pause: Duration) {
        if let Some(followed) = self.followed.get(&id) {
            self.unfollows.push(followed.segment);
            self.forget(id);
        }
        self.to_retry.insert(id);
        let at = self.session.env.now() + pause;
        self.retry_at = Some(self.retry_at.map_or(at, |before| before.min(at)));
    }

    /// Follows a partition again from its log end, once no append of it is in flight. Used when
    /// received batches do not begin at the log end, or when the log has rejected them.
    fn resume(&mut self, id: PartitionId) {
        let Some(followed) = self.followed.get_mut(&id) else {
            return;
        };
        followed.is_broken = true;
        if followed.in_flight > 0 {
            return;
        }

        self.session.metrics.resumed.inc();
        let segment = followed.segment;
        let position = self.session.replicas.following(id);
        let Some(position) = position.filter(|position| position.segment == segment) else {
            return self.retry_later(id, REJECTED_RETRY);
        };

        followed.is_broken = false;
        followed.is_resuming = true;
        followed.has_readers = false;
        followed.next = position.log_end;
        followed.acked = position.leo;
        self.follows.retain(|follow| follow.partition != id);
        self.follows.push(FollowOf {
            partition: id,
            segment,
            epoch: followed.epoch,
            leo: position.leo,
            log_end: position.log_end,
        });
    }

    // === what the log says ===

    /// Queues acks for the partitions whose logs have moved. The offset is read after the log's
    /// notification (R11).
    fn queue_acks(&mut self, ids: &BTreeSet<PartitionId>) {
        let replicas = &self.session.replicas;
        for id in ids {
            let Some(followed) = self.followed.get_mut(id) else {
                continue;
            };
            // A fenced replica acknowledges nothing (R22).
            let Some(leo) = replicas.written(*id, followed.segment) else {
                continue;
            };

            if leo > followed.acked {
                followed.acked = leo;
                let segment = followed.segment;
                self.acks.push(AckOf { segment, leo });
            }
            followed.report_hw(replicas, *id);
        }
    }

    /// Handles the log's answer to the oldest append in flight.
    fn complete_append(&mut self, answer: Result<Appended, AppendError>) {
        let Some(InFlightItem::Append { id, segment, .. }) = self.writes.pop_front() else {
            return;
        };
        let followed = self.followed.get_mut(&id);
        let Some(followed) = followed.filter(|followed| followed.segment == segment) else {
            return;
        };

        followed.in_flight = followed.in_flight.saturating_sub(1);
        let is_broken = followed.is_broken;
        match answer {
            Err(error) => self.handle_append_error(id, &error.into()),
            Ok(_) if is_broken => self.resume(id),
            Ok(_) => {}
        }
    }

    /// Releases the frames whose appends have all completed.
    fn release_written_frames(&mut self) {
        while let Some(InFlightItem::Frame(bytes)) = self.writes.front() {
            self.credit.release(*bytes, self.session.env.now());
            self.writes.pop_front();
        }
    }

    // === what is said ===

    async fn send_pending(&mut self) -> Result<(), StreamEnd> {
        self.send_requests().await?;
        self.send_acks().await
    }

    /// Sends the queued messages other than acks.
    async fn send_requests(&mut self) -> Result<(), StreamEnd> {
        if std::mem::take(&mut self.has_unanswered_slice) {
            let answer = FollowerSays::SliceReceived;
            self.sender.send(answer.encode()).await?;
        }

        for segments in self.unfollows.chunks(SEGMENTS_MAX) {
            let unfollow = FollowerSays::Unfollow(segments.to_vec());
            self.sender.send(unfollow.encode()).await?;
        }
        self.unfollows.clear();

        for follows in self.follows.chunks(SEGMENTS_MAX) {
            let follow = FollowerSays::Follow(follows.to_vec());
            self.sender.send(follow.encode()).await?;
        }
        self.follows.clear();

        for readers in self.readers.chunks(SEGMENTS_MAX) {
            let readers = FollowerSays::Readers(readers.to_vec());
            self.sender.send(readers.encode()).await?;
        }
        self.readers.clear();

        if let Some(want) = self.want.take() {
            let want = FollowerSays::Want(vec![want]);
            self.sender.send(want.encode()).await?;
        }

        Ok(())
    }

    /// Sends the queued acks, with the credit that is due.
    async fn send_acks(&mut self) -> Result<(), StreamEnd> {
        while let Some(credit) = self.credit.take(!self.acks.is_empty()) {
            let rest = self.acks.split_off(self.acks.len().min(SEGMENTS_MAX));
            let acks = std::mem::replace(&mut self.acks, rest);
            let ack = FollowerSays::Ack { credit, acks };
            self.sender.send(ack.encode()).await?;
        }
        Ok(())
    }
}

/// Awaits the result of the oldest append that the log has received. Waits forever if there is
/// none.
async fn oldest_append(writes: &mut VecDeque<InFlightItem>) -> Result<Appended, AppendError> {
    match writes.front_mut() {
        Some(InFlightItem::Append { ticket, .. }) => ticket.await,
        Some(InFlightItem::Frame(_)) | None => std::future::pending().await,
    }
}

// === impl Followed ===

impl Followed {
    /// Returns the report to send, if this replica has gained or lost its readers since the last
    /// report.
    fn readers_change(&mut self) -> Option<ReadersOf> {
        let has_readers = self.log.has_readers();
        if has_readers == self.has_readers {
            return None;
        }
        self.has_readers = has_readers;
        Some(ReadersOf {
            segment: self.segment,
            has_readers,
        })
    }

    /// Lets local readers advance to the leader's high watermark, as far as the local log holds the
    /// records (R14).
    fn report_hw<R: Replicas>(&mut self, replicas: &R, id: PartitionId) {
        let high_watermark = self.high_watermark.min(self.acked);
        if high_watermark > self.reported_hw {
            self.reported_hw = high_watermark;
            replicas.learn_hw(id, self.segment, high_watermark);
        }
    }
}
