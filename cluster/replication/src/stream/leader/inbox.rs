//! Receives a follower's messages. Acks are counted at once, and all other requests are queued for
//! the sender.

use std::collections::{BTreeMap, VecDeque};

use mainstem_peers::StreamReceiver;
use mainstem_record::{Member, PartitionId, SegmentId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::super::{Replicas, StreamError};
use crate::{
    machine::leader::FollowRejection,
    wire::{AckOf, FollowOf, FollowerHello, FollowerSays, ReadersOf, SEGMENTS_MAX, WantOf},
};

/// The maximum number of queued requests. A correct follower has no more requests than segments.
const REQUESTS_MAX: usize = 16 * SEGMENTS_MAX;

/// A request that waits for the sender.
pub(super) enum FollowerRequest {
    Follow(FollowOf),
    Unfollow(SegmentId),
    Want(WantOf),
    Readers(ReadersOf),
    SliceReceived,
    /// An ack did not count, so the segment is no longer sent.
    Reject(SegmentId, FollowRejection),
}

/// The state that the receiving and the sending half of a follower's stream share.
pub(super) struct Inbox {
    follower: Member,
    credit_max: i64,
    state: Mutex<InboxState>,
    /// Wakes the sender when a request is queued or credit has arrived.
    pub(super) notify: Notify,
}

struct InboxState {
    /// The bytes that may still be sent. The value is negative after a long frame.
    credit: i64,
    requests: VecDeque<FollowerRequest>,
    /// The segments that are being sent.
    sent: BTreeMap<SegmentId, PartitionId>,
}

// === impl Inbox ===

impl Inbox {
    pub(super) fn new(hello: &FollowerHello) -> Self {
        let credit = i64::from(hello.credit);
        Self {
            follower: hello.follower,
            credit_max: credit,
            state: Mutex::new(InboxState {
                credit,
                requests: VecDeque::new(),
                sent: BTreeMap::new(),
            }),
            notify: Notify::new(),
        }
    }

    /// Receives messages until the stream ends.
    ///
    /// # Errors
    /// Fails if the follower violates the protocol.
    pub(super) async fn receive<R: Replicas>(
        &self,
        replicas: &R,
        receiver: &mut StreamReceiver,
    ) -> Result<(), StreamError> {
        while let Some(message) = receiver.recv().await {
            match FollowerSays::decode(message)? {
                FollowerSays::Ack { credit, acks } => self.count_acks(replicas, credit, &acks)?,
                FollowerSays::Follow(all) => {
                    self.enqueue(all.into_iter().map(FollowerRequest::Follow))?
                }
                FollowerSays::Unfollow(all) => {
                    self.enqueue(all.into_iter().map(FollowerRequest::Unfollow))?
                }
                FollowerSays::Want(all) => {
                    self.enqueue(all.into_iter().map(FollowerRequest::Want))?
                }
                FollowerSays::Readers(all) => {
                    self.enqueue(all.into_iter().map(FollowerRequest::Readers))?
                }
                FollowerSays::SliceReceived => {
                    self.enqueue(std::iter::once(FollowerRequest::SliceReceived))?
                }
            }
        }
        Ok(())
    }

    fn enqueue(&self, requests: impl Iterator<Item = FollowerRequest>) -> Result<(), StreamError> {
        let mut state = self.state.lock();
        state.requests.extend(requests);
        self.wake_sender(&state)
    }

    /// Wakes the sender, or fails if too many requests wait for it.
    fn wake_sender(&self, state: &InboxState) -> Result<(), StreamError> {
        if state.requests.len() > REQUESTS_MAX {
            return Err(StreamError::TooManyRequests);
        }
        self.notify.notify_one();
        Ok(())
    }

    /// Counts acks for the incarnation that opened the stream (R10). Acks of segments that are no
    /// longer sent are late, and are ignored.
    fn count_acks<R: Replicas>(
        &self,
        replicas: &R,
        credit: u32,
        acks: &[AckOf],
    ) -> Result<(), StreamError> {
        let mut current = Vec::with_capacity(acks.len());
        {
            let mut state = self.state.lock();
            state.credit += i64::from(credit);
            if state.credit > self.credit_max {
                return Err(StreamError::CreditNotUsed);
            }

            current.extend(acks.iter().filter_map(|ack| {
                let id = state.sent.get(&ack.segment)?;
                Some((*id, *ack))
            }));
        }

        let mut state = self.state.lock();
        for (id, ack) in current {
            if let Err(why) = replicas.acked(id, ack.segment, self.follower, ack.leo) {
                state
                    .requests
                    .push_back(FollowerRequest::Reject(ack.segment, why));
            }
        }

        self.wake_sender(&state)
    }

    /// Takes the queued requests.
    pub(super) fn take(&self) -> VecDeque<FollowerRequest> {
        std::mem::take(&mut self.state.lock().requests)
    }

    /// Whether a frame may be begun.
    pub(super) fn has_credit(&self) -> bool {
        self.state.lock().credit > 0
    }

    /// Subtracts a sent frame from the credit.
    pub(super) fn spend(&self, bytes: usize) {
        self.state.lock().credit -= i64::try_from(bytes).unwrap_or(i64::MAX);
    }

    /// Registers a segment as being sent, so that its acks are counted for the partition `id`.
    pub(super) fn register(&self, segment: SegmentId, id: PartitionId) {
        self.state.lock().sent.insert(segment, id);
    }

    /// The partition of a segment that is being sent.
    pub(super) fn partition_of(&self, segment: SegmentId) -> Option<PartitionId> {
        self.state.lock().sent.get(&segment).copied()
    }

    /// Unregisters a segment that is no longer sent.
    pub(super) fn unregister(&self, segment: SegmentId) -> Option<PartitionId> {
        self.state.lock().sent.remove(&segment)
    }
}
