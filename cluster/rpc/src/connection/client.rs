//! The client side of a connection, which makes calls and opens streams.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{Attempt, Connection, PendingRequest};
use crate::{CallError, PeerStream, Service, Unreachable, frame::Kind, outbox::Outgoing};

/// The answer to a request that is queued.
struct Waiting(oneshot::Receiver<Result<Bytes, CallError>>);

// === impl Connection ===

impl Connection {
    /// Makes a call and waits for the answer.
    pub(crate) async fn call(
        self: &Arc<Self>,
        service: Service,
        body: Bytes,
        attempt: &Attempt,
    ) -> Result<Bytes, CallError> {
        let mut frame = self.outbox.frame(Kind::Call, 0, body);
        frame.header.service = service;
        let waiting = self.begin(frame, attempt, |_, _| {}).await?;
        waiting.answer().await
    }

    /// Opens a stream and waits until the peer has a handler for the stream.
    pub(crate) async fn open(
        self: &Arc<Self>,
        service: Service,
        hello: Bytes,
        attempt: &Attempt,
    ) -> Result<PeerStream, CallError> {
        let mut frame = self.outbox.frame(Kind::Open, 0, hello);
        frame.header.service = service;
        let mut stream = None;
        let begun = self.begin(frame, attempt, |table, id| {
            let (shared, new) = self.new_stream(id);
            table.streams.insert(id, shared);
            stream = Some(new);
        });
        // If this future is cancelled, the stream is dropped, which tells the peer that the stream
        // is over.
        begun.await?.answer().await?;
        stream.ok_or(CallError::Lost)
    }

    /// Waits for room in the outbox. Then assigns the frame's id and queues the frame under one
    /// lock, so that ids are written in order.
    async fn begin(
        self: &Arc<Self>,
        mut frame: Outgoing,
        attempt: &Attempt,
        enter: impl FnOnce(&mut super::Table, u64),
    ) -> Result<Waiting, CallError> {
        attempt.connection.get_or_init(|| Arc::clone(self));
        let room = self
            .outbox
            .reserve(frame.payload.len())
            .await
            .ok_or_else(over)?;
        let (answer, answered) = oneshot::channel();

        let mut table = self.table.lock();
        if table.is_over {
            return Err(over());
        }

        let id = table.next_id;
        table.next_id += 1;
        let request = PendingRequest {
            answer,
            moved_at: table.receipt_at,
            _place: attempt.place.clone(),
        };
        table.unanswered.insert(id, request);
        enter(&mut table, id);

        attempt.id.get_or_init(|| id);
        frame.header.id = id;
        self.outbox.push(frame, room);
        Ok(Waiting(answered))
    }
}

/// The error for a connection that ended before anything was sent.
pub(super) fn over() -> CallError {
    CallError::Unreachable(Unreachable::Failed("connection closed".to_owned()))
}

// === impl Waiting ===

impl Waiting {
    async fn answer(self) -> Result<Bytes, CallError> {
        self.0.await.unwrap_or(Err(CallError::Lost))
    }
}
