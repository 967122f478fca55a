//! Reads batches and the producer state of a segment from disk, for a follower.

use mainstem_env::BoxFuture;
use mainstem_record::PartitionId;

use super::{AROUND_BYTES, DiskRead, LoadedProducerState, SendQueue, Sender};
use crate::{
    machine::leader::FollowRejection,
    stream::{PRODUCER_STATE_BYTES_MAX, Replicas},
    window::{self, WINDOW_BYTES_MIN},
    wire::{FRAME_BYTES, ProducerStateOf},
};

impl<R: Replicas> Sender<'_, R> {
    /// Starts a read for the partition that has waited longest. Only one read is in flight at a
    /// time.
    pub(super) fn begin_reading(&mut self) {
        while self.reading.is_none()
            && self.fetched.is_none()
            && let Some(id) = self.behind.pop_front()
        {
            let sent = self.sent.get(&id);
            if sent.is_some_and(|sent| sent.queue == SendQueue::Behind) {
                self.reading = self.read_from_disk(id);
            }
        }
    }

    /// Returns a read of a segment's next batches, or `None` if the segment is no longer sent.
    pub(super) fn read_from_disk(&self, id: PartitionId) -> Option<BoxFuture<'static, DiskRead>> {
        let sent = self.sent.get(&id)?;
        let log = sent.log.clone();
        let from = sent.next;
        let follow_id = sent.follow_id;

        // An in-sync follower holds back the high watermark, so its reads must not be throttled.
        let throttle = self.leaders.throttle.clone();
        let replicas = &self.leaders.replicas;
        let is_throttled = !replicas.is_in_sync(id, sent.segment, self.follower);

        let mut memory = window::lease(&self.leaders.env);
        let frame_bytes = memory.room().clamp(WINDOW_BYTES_MIN, FRAME_BYTES);
        memory.set(frame_bytes);

        Some(Box::pin(async move {
            let chunk = log.read_tail(from, frame_bytes - AROUND_BYTES).await;
            memory.set(chunk.as_ref().map_or(0, |chunk| chunk.bytes));
            if let (Ok(chunk), true) = (&chunk, is_throttled) {
                throttle.take(chunk.bytes).await;
            }
            DiskRead {
                id,
                follow_id,
                chunk,
                _memory: memory,
            }
        }))
    }

    /// Requests the producer state of a segment from the log. Only one request is in flight at a
    /// time.
    pub(super) fn begin_loading_producer_state(&mut self) {
        while self.loading.is_none()
            && self.producer_state.is_empty()
            && let Some(want) = self.wanted.pop_front()
        {
            let id = want.partition;
            let segment = want.segment;
            let log = match self.leaders.replicas.log(id) {
                Some(log) if self.leaders.replicas.leads(id, segment) => log,
                _ => {
                    self.reject(segment, FollowRejection::NotLeading);
                    continue;
                }
            };

            self.loading = Some(Box::pin(async move {
                let producer_state = log.producer_state(segment).await;
                LoadedProducerState {
                    id,
                    segment,
                    producer_state,
                }
            }));
        }
    }

    pub(super) fn enqueue_producer_state(&mut self, loaded: LoadedProducerState) {
        let LoadedProducerState {
            id,
            segment,
            producer_state,
        } = loaded;
        let producer_state = match producer_state {
            Ok(producer_state) if producer_state.len() <= PRODUCER_STATE_BYTES_MAX => {
                producer_state
            }
            Ok(producer_state) => {
                tracing::error!(
                    partition = %self.leaders.replicas.partition_name(id),
                    %segment, bytes = producer_state.len(),
                    "producer state is too large to send to follower"
                );
                return self.reject(segment, FollowRejection::NotLeading);
            }
            Err(error) => {
                tracing::warn!(
                    partition = %self.leaders.replicas.partition_name(id), %segment, %error,
                    "failed to read producer state for follower"
                );
                return self.reject(segment, FollowRejection::NotLeading);
            }
        };

        let mut at = 0;
        loop {
            let end = producer_state.len().min(at + FRAME_BYTES);
            let is_last = end == producer_state.len();
            self.producer_state.push_back(ProducerStateOf {
                segment,
                is_last,
                bytes: producer_state.slice(at..end),
            });
            if is_last {
                return;
            }
            at = end;
        }
    }
}
