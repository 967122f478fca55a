//! Encoding the positions in thousands of partitions costs more than a message does. So such a session
//! keeps its last full checkpoint, and later records amend that in the partitions where it has moved.

use std::sync::Arc;

use mainstem_broker_core::coordinator::KeyValue;

use super::SessionState;
use crate::session::records::{
    Key, OutboundRecord,
    packed::{self, AmendableCheckpoint},
};

impl SessionState {
    /// Returns the checkpoint whose positions still hold where the session has not moved.
    pub(crate) fn amendable(&self) -> Option<&Arc<AmendableCheckpoint>> {
        let checkpoint = self.inbox.get()?.amendable.as_ref()?;
        (checkpoint.subscriptions_version == self.subscriptions_version).then_some(checkpoint)
    }

    /// Keeps the checkpoint with which [`Self::track_moves`] has begun, unless its connection has ended.
    pub(crate) fn keep_amendable(&mut self, epoch: u32, checkpoint: AmendableCheckpoint) {
        if self.is_connected(epoch) {
            self.inbox.amendable = Some(Arc::new(checkpoint));
        }
    }

    pub(crate) fn forget_amendable(&mut self) {
        if self.inbox.get().is_some() {
            self.inbox.amendable = None;
        }
    }

    /// Builds an outbound record from `checkpoint` and the positions in which the session has moved.
    /// `refer` adds the reference to the progress record. Returns `None` if the record has to be written in full.
    pub(crate) fn amend(
        &mut self,
        client: &str,
        checkpoint: &Arc<AmendableCheckpoint>,
        refer: impl FnOnce(&mut OutboundRecord),
    ) -> Option<KeyValue> {
        if !Arc::ptr_eq(self.amendable()?, checkpoint) {
            return None;
        }
        let mut record = self.outbound_with(self.inbox.moved_positions()?);
        refer(&mut record);
        if !record.is_amendable() {
            return None;
        }
        self.check_outbound(&record);
        Some(KeyValue {
            key: Key::Outbound { client }.encode(),
            value: Some(packed::amend(&checkpoint.value, &record.encode())?),
        })
    }
}
