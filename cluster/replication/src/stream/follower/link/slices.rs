//! Joins the slices in which the leader sends the Append frames of a backlog.

use bytes::{Bytes, BytesMut};
use mainstem_env::{Env, MemoryLease};
use mainstem_peers::BODY_BYTES_MAX;

use crate::{stream::StreamError, window};

/// The slices of a frame that has not arrived completely.
pub(super) struct SlicedFrame {
    bytes: BytesMut,
    memory: MemoryLease,
}

impl SlicedFrame {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            bytes: BytesMut::new(),
            memory: window::lease(env),
        }
    }

    /// Appends a slice. Fails if the frame would be longer than any message.
    pub(super) fn push(&mut self, slice: &[u8]) -> Result<(), StreamError> {
        if self.bytes.len() + slice.len() > BODY_BYTES_MAX {
            return Err(StreamError::InvalidSlices);
        }

        self.bytes.extend_from_slice(slice);
        self.memory.set(self.bytes.len());
        Ok(())
    }

    /// Returns the frame, and begins the next one.
    pub(super) fn take(&mut self) -> Bytes {
        self.memory.set(0);
        std::mem::take(&mut self.bytes).freeze()
    }
}
