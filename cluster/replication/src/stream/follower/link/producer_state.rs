//! Fetches the producer state at the base offset of a segment, for a replica without the earlier
//! segments.

use bytes::BytesMut;

use super::{FollowerStream, IncomingProducerState, Installed};
use crate::{
    stream::{PRODUCER_STATE_BYTES_MAX, REJECTED_RETRY, Replicas, StreamError},
    wire::{ProducerStateOf, WantOf},
};

impl<R: Replicas> FollowerStream<'_, R> {
    /// Requests the producer state of one segment. Only one request is in flight, which bounds the
    /// memory.
    pub(super) fn request_producer_state(&mut self) {
        if self.incoming.is_some() || self.installing.is_some() {
            return;
        }
        while let Some(id) = self.without_producer_state.pop_front() {
            if let Some(followed) = self.followed.get(&id) {
                let segment = followed.segment;
                let epoch = followed.epoch;
                self.incoming = Some(IncomingProducerState {
                    id,
                    segment,
                    bytes: BytesMut::new(),
                });
                self.want = Some(WantOf {
                    partition: id,
                    segment,
                    epoch,
                });
                return;
            }
        }
    }

    pub(super) fn receive_producer_state(
        &mut self,
        producer_state: &ProducerStateOf,
    ) -> Result<(), StreamError> {
        let Some(incoming) = self.incoming.as_mut() else {
            return Ok(());
        };
        if incoming.segment != producer_state.segment {
            return Ok(());
        }

        if incoming.bytes.len() + producer_state.bytes.len() > PRODUCER_STATE_BYTES_MAX {
            let name = self.session.replicas.partition_name(incoming.id);
            return Err(StreamError::ProducerStateTooLarge(name));
        }
        incoming.bytes.extend_from_slice(&producer_state.bytes);
        if !producer_state.is_last {
            return Ok(());
        }

        let Some(IncomingProducerState { id, bytes, .. }) = self.incoming.take() else {
            return Ok(());
        };
        let Some(log) = self.session.replicas.log(id) else {
            self.retry_later(id, REJECTED_RETRY);
            return Ok(());
        };

        self.installing = Some(Box::pin(async move {
            let result = log.install_producer_state(bytes.freeze()).await;
            Installed { id, result }
        }));
        Ok(())
    }

    pub(super) fn installed(&mut self, installed: &Installed) {
        let id = installed.id;
        if let Err(error) = &installed.result {
            tracing::warn!(
                partition = %self.session.replicas.partition_name(id),
                leader = %self.session.leader,
                %error,
                "failed to install producer state from the leader"
            );
        }
        // The partition is followed from scratch, to pick up any change in the meantime.
        if self.followed.contains_key(&id) {
            self.forget(id);
            match installed.result {
                Ok(()) => self.start_following(id),
                Err(_) => self.retry_later(id, REJECTED_RETRY),
            }
        }
    }
}
