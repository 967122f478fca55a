//! Handles the leader's messages: batches, high watermarks and rejections.

use bytes::Bytes;
use mainstem_log::AppendError;
use mainstem_record::{Offset, PartitionId, SegmentId};

use super::{FollowerStream, InFlightItem};
use crate::{
    host::NotAppended,
    stream::{REJECTED_RETRY, ROLE_RETRY, Replicas, StreamError, follower::batches::end_of},
    wire::{AppendOf, LeaderSays, RejectedOf},
};

impl<R: Replicas> FollowerStream<'_, R> {
    pub(super) async fn handle_message(&mut self, message: Bytes) -> Result<(), StreamError> {
        let bytes = message.len();
        match LeaderSays::decode(message)? {
            LeaderSays::Append(appends) => self.append_frame(bytes, appends).await,
            LeaderSays::Exposed(exposed) => {
                for exposed in exposed {
                    self.learn_high_watermark(exposed.segment, exposed.high_watermark);
                }
                Ok(())
            }
            LeaderSays::Rejected(rejected) => {
                for rejected in rejected {
                    self.handle_rejection(rejected);
                }
                Ok(())
            }
            LeaderSays::ProducerState(producer_state) => {
                self.receive_producer_state(&producer_state)
            }
            LeaderSays::Slice { is_last, bytes } => self.receive_slice(is_last, &bytes).await,
        }
    }

    async fn receive_slice(&mut self, is_last: bool, slice: &[u8]) -> Result<(), StreamError> {
        self.has_unanswered_slice = true;
        self.sliced.push(slice)?;
        if !is_last {
            return Ok(());
        }

        let frame = self.sliced.take();
        let bytes = frame.len();
        match LeaderSays::decode(frame)? {
            LeaderSays::Append(appends) => self.append_frame(bytes, appends).await,
            _ => Err(StreamError::InvalidSlices),
        }
    }

    /// Charges a frame of `bytes` to the credit, and passes its appends to the log.
    async fn append_frame(
        &mut self,
        bytes: usize,
        appends: Vec<AppendOf>,
    ) -> Result<(), StreamError> {
        self.credit.receive(bytes)?;
        for append in appends {
            self.append(append).await?;
        }
        self.writes.push_back(InFlightItem::Frame(bytes));
        Ok(())
    }

    /// Passes one segment's batches to the log. The ack follows once the log has moved.
    async fn append(&mut self, append: AppendOf) -> Result<(), StreamError> {
        let segment = append.segment;
        let Some(id) = self.by_segment.get(&segment).copied() else {
            // The append has crossed this node's Unfollow.
            return Ok(());
        };
        let Some(end) = end_of(&append.batches) else {
            let partition = self.session.replicas.partition_name(id);
            return Err(StreamError::NoBatches { partition, segment });
        };

        self.learn_high_watermark(segment, append.high_watermark);
        let Some(followed) = self.followed.get_mut(&id) else {
            return Ok(());
        };
        if followed.is_broken || append.at != followed.next {
            self.skip_append(id);
            return Ok(());
        }

        self.session
            .metrics
            .received
            .inc_by(append.batches.len() as u64);
        let replicas = &self.session.replicas;
        // The check runs for each batch, so that the leader knows of the readers before the batch
        // can be committed.
        self.readers.extend(followed.readers_change());

        let queued = replicas
            .append(id, segment, append.at, append.batches)
            .await;
        match queued {
            Ok(ticket) => {
                followed.is_resuming = false;
                followed.next = end;
                followed.in_flight += 1;
                self.writes.push_back(InFlightItem::Append {
                    ticket,
                    id,
                    segment,
                });
            }
            Err(error) => self.handle_append_error(id, &error),
        }
        Ok(())
    }

    /// Handles an append that does not continue the followed segment. The segment is followed again,
    /// unless that has begun already.
    #[cold]
    fn skip_append(&mut self, id: PartitionId) {
        if let Some(followed) = self.followed.get(&id)
            && !followed.is_broken
            && !followed.is_resuming
        {
            self.resume(id);
        }
    }

    pub(super) fn handle_append_error(&mut self, id: PartitionId, error: &NotAppended) {
        match error {
            NotAppended::Log(AppendError::NotAtEnd { .. }) => self.resume(id),
            // The replica is fenced, sealed or leading, and an image will show which.
            NotAppended::NotFollowing
            | NotAppended::Log(
                AppendError::NotFollower
                | AppendError::WrongSegment
                | AppendError::NoProducerState
                | AppendError::Closed
                | AppendError::Removed,
            ) => self.retry_later(id, ROLE_RETRY),
            NotAppended::Log(error) => {
                tracing::warn!(
                    partition = %self.session.replicas.partition_name(id),
                    leader = %self.session.leader,
                    %error,
                    "failed to append records from the leader"
                );
                self.retry_later(id, REJECTED_RETRY);
            }
        }
    }

    fn learn_high_watermark(&mut self, segment: SegmentId, high_watermark: Offset) {
        let Some(id) = self.by_segment.get(&segment).copied() else {
            return;
        };
        if let Some(followed) = self.followed.get_mut(&id) {
            followed.high_watermark = followed.high_watermark.max(high_watermark);
            followed.report_hw(&self.session.replicas, id);
        }
    }

    fn handle_rejection(&mut self, rejected: RejectedOf) {
        let Some(id) = self.by_segment.get(&rejected.segment).copied() else {
            return;
        };
        tracing::debug!(
            partition = %self.session.replicas.partition_name(id),
            leader = %self.session.leader,
            why = %rejected.why,
            "leader rejected replication request"
        );

        // A leader rejects a request for producer state instead of waiting until it leads, so that
        // request is retried soon.
        let incoming = self.incoming.as_ref();
        let pause = if incoming.is_some_and(|incoming| incoming.id == id) {
            ROLE_RETRY
        } else {
            REJECTED_RETRY
        };
        self.forget(id);
        self.retry_later(id, pause);
    }
}
