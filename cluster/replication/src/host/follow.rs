//! The host's interface for replication streams, on the follower's side and on the leader's side.

use std::time::Duration;

use bytes::Bytes;
use mainstem_log::{Ack, AppendError, AppendTicket, Partition, ReplicaAppend};
use mainstem_metadata::SegmentState;
use mainstem_record::{LeaderEpoch, Member, Offset, PartitionId, SegmentId};

use super::{Host, Hosted};
use crate::machine::leader::{FollowRejection, Leader, LeaderEffect};

/// The leader and the position that this node follows in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Following {
    /// The open segment.
    pub(crate) segment: SegmentId,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) leader: Member,
    /// The offset to follow from: the end of the records that this node may acknowledge (R11).
    pub(crate) leo: Offset,
    /// The log end offset, at which the next append must begin. The value is above `leo` while
    /// records are unsynced.
    pub(crate) log_end: Offset,
    /// True if the producer state at the segment's base offset is missing locally, and must be
    /// fetched before any append (see [`mainstem_log::Partition::install_producer_state`]).
    pub(crate) needs_producer_state: bool,
}

/// The reason why a leader's batches were not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotAppended {
    /// This node does not follow the segment at present, for example because the segment is fenced,
    /// sealed or led here.
    #[error("not a follower of this segment")]
    NotFollowing,
    /// The log rejected the append. [`AppendError::NotAtEnd`] means a duplicate or a gap.
    #[error(transparent)]
    Log(#[from] AppendError),
}

// === impl Host: follower ===

impl Host {
    /// Returns the leader and the position to follow in a partition, or `None` if this node leads,
    /// is fenced or is not a replica.
    pub(crate) fn following(&self, id: PartitionId) -> Option<Following> {
        let hosted = self.hosted(id)?;
        let segment = hosted.open_segment()?;
        let needs_producer_state = hosted.log().needs_producer_state();

        hosted.feed(self, segment, |replica, _| {
            if replica.segment().state != SegmentState::Active {
                return (None, Vec::new());
            }

            let following = replica.follow().map(|(epoch, _, leo)| Following {
                segment,
                epoch,
                leader: replica.segment().leader,
                leo,
                log_end: replica.ends().log_end,
                needs_producer_state,
            });
            (following, Vec::new())
        })?
    }

    /// Appends batches from the leader of `segment` (R9). Waits only for room in the queue. Once
    /// the ticket completes, [`Host::written`] returns the offset that may be acknowledged.
    ///
    /// # Errors
    /// Returns [`NotAppended`]. The ticket can fail too.
    pub(crate) async fn append(
        &self,
        id: PartitionId,
        segment: SegmentId,
        at: Offset,
        batches: Bytes,
    ) -> Result<AppendTicket, NotAppended> {
        let hosted = self.hosted(id).ok_or(NotAppended::NotFollowing)?;
        let may_ack = hosted.feed(self, segment, |replica, _| {
            (replica.ack().is_some(), Vec::new())
        });
        if may_ack != Some(true) {
            return Err(NotAppended::NotFollowing);
        }

        // The log checks the segment, the epoch and the offset itself, in order with changes of its
        // role.
        let append = ReplicaAppend {
            segment,
            at,
            batches,
            ack: Ack::Durable,
        };
        Ok(hosted.log().append_replica(append).await?)
    }

    /// Returns the offset that this node may acknowledge in `segment` (R10, R11), or `None` if the
    /// replica is fenced (R22) or does not follow.
    pub(crate) fn written(&self, id: PartitionId, segment: SegmentId) -> Option<Offset> {
        let hosted = self.hosted(id)?;
        hosted.feed(self, segment, |replica, _| (replica.ack(), Vec::new()))?
    }

    /// Records the high watermark that the leader of `segment` has sent, up to which local reads
    /// may go (R14).
    pub(crate) fn learn_hw(&self, id: PartitionId, segment: SegmentId, hw: Offset) {
        let Some(hosted) = self.hosted(id) else {
            return;
        };
        let leader_hw = hosted.feed(self, segment, |replica, _| {
            (replica.learn_hw(hw), Vec::new())
        });
        if let Some(hw) = leader_hw.flatten() {
            hosted.log().set_high_watermark(hw);
        }
    }
}

// === impl Host: leader ===

impl Host {
    /// Handles a Follow, in which `follower` requests `segment` from `leo` on. Returns the
    /// partition's log and the high watermark.
    ///
    /// # Errors
    /// Fails if the segment must not be streamed to this follower.
    pub(crate) fn follow(
        &self,
        id: PartitionId,
        (segment, epoch): (SegmentId, LeaderEpoch),
        follower: Member,
        leo: Offset,
    ) -> Result<(Partition, Offset), FollowRejection> {
        let hosted = self.hosted(id).ok_or(FollowRejection::NotLeading)?;
        let hw = self.feed_leader(&hosted, segment, |leader, now| {
            leader.follow(epoch, follower, leo, now)
        })?;
        Ok((hosted.log().clone(), hw))
    }

    /// Handles an Ack, which says that `follower` holds `segment` up to `leo`. Returns the new high
    /// watermark.
    ///
    /// # Errors
    /// Fails if the acknowledgement does not count, which ends the stream of that segment.
    pub(crate) fn acked(
        &self,
        id: PartitionId,
        segment: SegmentId,
        follower: Member,
        leo: Offset,
    ) -> Result<Offset, FollowRejection> {
        let hosted = self.hosted(id).ok_or(FollowRejection::NotLeading)?;
        self.feed_leader(&hosted, segment, |leader, now| {
            leader.ack(follower, leo, now)
        })
    }

    /// Passes a follower's message to the leader's state machine of `segment`, and performs the
    /// effects. Returns the high watermark after the message.
    fn feed_leader(
        &self,
        hosted: &Hosted,
        segment: SegmentId,
        input: impl FnOnce(&mut Leader, Duration) -> Result<Vec<LeaderEffect>, FollowRejection>,
    ) -> Result<Offset, FollowRejection> {
        let hw = hosted.feed(self, segment, |replica, now| {
            let Some(leader) = replica.leader_mut() else {
                return (Err(FollowRejection::NotLeading), Vec::new());
            };
            match input(leader, now) {
                Ok(effects) => (Ok(leader.high_watermark()), effects),
                Err(rejected) => (Err(rejected), Vec::new()),
            }
        });
        hw.unwrap_or(Err(FollowRejection::NotLeading))
    }

    /// Returns the high watermark of `segment`, or `None` unless this node leads the segment.
    pub(crate) fn high_watermark(&self, id: PartitionId, segment: SegmentId) -> Option<Offset> {
        let hosted = self.hosted(id)?;
        let state = hosted.state.lock();
        let replica = state
            .replica
            .as_ref()
            .filter(|replica| replica.segment().id == segment)?;
        let leader = replica.leader().filter(|leader| !leader.is_stopped())?;
        Some(leader.high_watermark())
    }

    /// Whether `follower` is in the confirmed ISR of `segment`, which this node leads.
    pub(crate) fn is_in_sync(&self, id: PartitionId, segment: SegmentId, follower: Member) -> bool {
        let Some(hosted) = self.hosted(id) else {
            return false;
        };
        let state = hosted.state.lock();
        let replica = state
            .replica
            .as_ref()
            .filter(|replica| replica.segment().id == segment);
        let leader = replica.and_then(|replica| replica.leader());
        leader.is_some_and(|leader| leader.isr().contains(&follower))
    }
}
