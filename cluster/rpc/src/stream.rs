//! Streams of messages within a connection.
//!
//! Each side may have up to [`WINDOW_BYTES`] in flight that the peer has not consumed, and may
//! start a message whenever it is below that limit. So a message of any length can pass, and the
//! buffered bytes are bounded by the window plus one message. Credit is returned a quarter of a
//! window at a time.

use std::{collections::VecDeque, pin::pin, sync::Arc, task::Poll};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    BODY_BYTES_MAX, Message, Rejection,
    connection::{Connection, Side},
    frame::{HEADER_BYTES, Kind, encode_rejection},
};

/// The flow-control window: the bytes of a stream that may be in flight in one direction.
pub const WINDOW_BYTES: u32 = 4 << 20;
/// The consumed bytes at which the receiver returns credit.
const CREDIT_BYTES: u32 = WINDOW_BYTES / 4;

/// A bidirectional stream of messages. Dropping the stream closes both directions.
#[derive(Debug)]
pub struct PeerStream {
    sender: StreamSender,
    receiver: StreamReceiver,
}

/// The sending half of a stream. Dropping the sender tells the peer that no more messages follow.
#[derive(Debug)]
pub struct StreamSender {
    shared: Arc<StreamShared>,
}

/// The receiving half of a stream. Dropping the receiver tells the peer to stop sending.
#[derive(Debug)]
pub struct StreamReceiver {
    shared: Arc<StreamShared>,
}

/// The reason why a stream ended, or why a message was not sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StreamEnd {
    /// The peer sends no more messages, or accepts no more.
    #[error("stream closed")]
    Finished,
    /// The handler rejected the stream.
    #[error("stream rejected with code {}: {}", .0.code, .0.text)]
    Rejected(Rejection),
    /// The connection ended.
    #[error("stream connection lost")]
    Lost,
    /// The message was not sent, because it is longer than [`BODY_BYTES_MAX`]. The stream stays
    /// open.
    #[error("message of {0} bytes exceeds the maximum frame size")]
    TooLarge(usize),
}

/// The state that a stream's two halves share with the connection.
#[derive(Debug)]
pub(crate) struct StreamShared {
    id: u64,
    connection: Arc<Connection>,
    state: Mutex<StreamState>,
    readable: Notify,
    writable: Notify,
}

#[derive(Debug)]
struct StreamState {
    /// The bytes that may still be sent; negative after a long message.
    credit: i64,
    /// The reason why nothing more may be sent. `None` while sending is open.
    out_end: Option<StreamEnd>,
    /// Whether the peer was told that no more messages follow.
    is_end_sent: bool,
    inbox: VecDeque<Bytes>,
    /// The bytes that the peer may still send.
    window: i64,
    /// The consumed bytes that have not been returned as credit yet.
    taken: u32,
    /// The reason why no more messages arrive. `None` while receiving is open.
    in_end: Option<StreamEnd>,
    /// True once the receiver is gone.
    is_stopped: bool,
}

/// Spent credit, which is returned on drop unless the message is sent.
struct Credit<'a> {
    shared: &'a StreamShared,
    bytes: i64,
}

/// The credit that a message costs. The header counts, so empty messages are not free.
fn cost(bytes: usize) -> i64 {
    (bytes + HEADER_BYTES) as i64
}

// === impl PeerStream ===

impl PeerStream {
    pub(crate) fn new(shared: Arc<StreamShared>) -> Self {
        Self {
            sender: StreamSender {
                shared: Arc::clone(&shared),
            },
            receiver: StreamReceiver { shared },
        }
    }

    /// Sends a message, and waits while the flow-control window is full. Cancel safe: a cancelled
    /// send sends nothing.
    ///
    /// # Errors
    /// The peer accepts no more messages, the connection ended, or the message is too long.
    pub async fn send(&self, message: impl Into<Message>) -> Result<(), StreamEnd> {
        self.sender.send(message).await
    }

    /// Waits for the next message. Returns `None` at the end of the stream. Cancel safe.
    pub async fn recv(&mut self) -> Option<Bytes> {
        self.receiver.recv().await
    }

    /// The reason why [`Self::recv`] returned `None`, or `None` until then.
    pub fn end(&self) -> Option<StreamEnd> {
        self.receiver.end()
    }

    /// Closes the stream and reports `rejection` to the opener. On the opener's side, this only
    /// closes the stream.
    pub fn reject(self, rejection: Rejection) {
        self.sender.shared.reject(&rejection);
    }

    /// Splits the stream into its two directions, for use in two tasks.
    pub fn split(self) -> (StreamSender, StreamReceiver) {
        (self.sender, self.receiver)
    }
}

// === impl StreamSender ===

impl StreamSender {
    /// Sends a message, and waits while the flow-control window is full. Cancel safe: a cancelled
    /// send sends nothing.
    ///
    /// # Errors
    /// The peer accepts no more messages, the connection ended, or the message is too long.
    pub async fn send(&self, message: impl Into<Message>) -> Result<(), StreamEnd> {
        let message = message.into();
        if message.len() > BODY_BYTES_MAX {
            return Err(StreamEnd::TooLarge(message.len()));
        }
        let shared = &self.shared;
        let credit = shared.spend(cost(message.len())).await?;
        let outbox = shared.connection.outbox();
        let frame = outbox.frame(Kind::Data, shared.id, message);
        let room = outbox.reserve(frame.payload.len()).await;
        let state = shared.state.lock();
        if let Some(end) = &state.out_end {
            return Err(end.clone());
        }
        outbox.push(frame, room.ok_or(StreamEnd::Lost)?);
        drop(state);
        credit.keep();
        Ok(())
    }

    /// Completes when the peer accepts no more messages, or the connection ends.
    pub async fn closed(&self) -> StreamEnd {
        let shared = &self.shared;
        loop {
            let mut changed = pin!(shared.writable.notified());
            changed.as_mut().enable();
            if let Some(end) = &shared.state.lock().out_end {
                return end.clone();
            }
            changed.await;
        }
    }
}

impl Drop for StreamSender {
    fn drop(&mut self) {
        self.shared.end();
    }
}

// === impl StreamReceiver ===

impl StreamReceiver {
    /// Waits for the next message. Returns `None` at the end of the stream. Cancel safe.
    pub async fn recv(&mut self) -> Option<Bytes> {
        loop {
            if let Poll::Ready(next) = self.shared.take() {
                return next;
            }
            self.shared.readable.notified().await;
        }
    }

    /// The reason why [`Self::recv`] returned `None`, or `None` until then.
    pub fn end(&self) -> Option<StreamEnd> {
        let state = self.shared.state.lock();
        if !state.inbox.is_empty() {
            return None;
        }

        state.in_end.clone()
    }
}

impl Drop for StreamReceiver {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

// === impl StreamShared ===

impl StreamShared {
    pub(crate) fn new(id: u64, connection: Arc<Connection>) -> Self {
        Self {
            id,
            connection,
            state: Mutex::new(StreamState {
                credit: i64::from(WINDOW_BYTES),
                out_end: None,
                is_end_sent: false,
                inbox: VecDeque::new(),
                window: i64::from(WINDOW_BYTES),
                taken: 0,
                in_end: None,
                is_stopped: false,
            }),
            readable: Notify::new(),
            writable: Notify::new(),
        }
    }

    // The following methods handle this side's actions.

    async fn spend(&self, bytes: i64) -> Result<Credit<'_>, StreamEnd> {
        loop {
            let mut changed = pin!(self.writable.notified());
            changed.as_mut().enable();
            {
                let mut state = self.state.lock();
                if let Some(end) = &state.out_end {
                    return Err(end.clone());
                }
                if state.credit > 0 {
                    state.credit -= bytes;
                    return Ok(Credit {
                        shared: self,
                        bytes,
                    });
                }
            }
            changed.await;
        }
    }

    /// Takes the next message, which is `None` at the end of the stream. Registers no waker.
    fn take(&self) -> Poll<Option<Bytes>> {
        let mut state = self.state.lock();
        let Some(message) = state.inbox.pop_front() else {
            return match state.in_end {
                Some(_) => Poll::Ready(None),
                None => Poll::Pending,
            };
        };
        state.taken += cost(message.len()) as u32;
        if state.taken >= CREDIT_BYTES && state.in_end.is_none() {
            let taken = std::mem::take(&mut state.taken);
            state.window += i64::from(taken);
            let payload = Bytes::copy_from_slice(&taken.to_le_bytes());
            self.send_control(Kind::Credit, payload);
        }
        Poll::Ready(Some(message))
    }

    fn end(&self) {
        let mut state = self.state.lock();
        if !state.is_end_sent {
            state.is_end_sent = true;
            self.send_control(Kind::End, Bytes::new());
        }
        self.forget_if_over(&state);
    }

    fn stop(&self) {
        let mut state = self.state.lock();
        state.inbox.clear();
        if !state.is_stopped {
            state.is_stopped = true;
            if state.in_end.is_none() {
                self.send_control(Kind::Stop, Bytes::new());
            }
        }
    }

    fn reject(&self, rejection: &Rejection) {
        let mut state = self.state.lock();
        if self.connection.side == Side::Accepted && !state.is_end_sent {
            state.is_end_sent = true;
            state.is_stopped = true;
            self.send_control(Kind::Reject, encode_rejection(rejection));
        }
        self.forget_if_over(&state);
    }

    fn send_control(&self, kind: Kind, payload: Bytes) {
        let outbox = self.connection.outbox();
        outbox.push_small(outbox.frame(kind, self.id, payload));
    }

    // The following methods handle the peer's frames.

    pub(crate) fn received(&self, message: Bytes) -> Result<(), &'static str> {
        let mut state = self.state.lock();
        if state.in_end.is_some() {
            return Err("message received after end of stream");
        }
        if state.window <= 0 {
            return Err("stream flow control window exceeded");
        }
        state.window -= cost(message.len());
        if !state.is_stopped {
            state.inbox.push_back(message);
            self.readable.notify_one();
        }
        Ok(())
    }

    pub(crate) fn credited(&self, bytes: u32) -> Result<(), &'static str> {
        let mut state = self.state.lock();
        state.credit += i64::from(bytes);
        if state.credit > i64::from(WINDOW_BYTES) {
            return Err("stream flow control credit exceeds the window size");
        }
        self.writable.notify_waiters();
        Ok(())
    }

    /// Handles a Stop frame: the peer accepts no more messages.
    pub(crate) fn stopped(&self) {
        let mut state = self.state.lock();
        state.out_end.get_or_insert(StreamEnd::Finished);
        self.writable.notify_waiters();
    }

    /// Handles an End frame: the peer sends no more messages.
    pub(crate) fn ended(&self) {
        let mut state = self.state.lock();
        state.in_end.get_or_insert(StreamEnd::Finished);
        self.readable.notify_one();
        self.forget_if_over(&state);
    }

    /// Ends both directions.
    pub(crate) fn finish(&self, end: &StreamEnd) {
        let mut state = self.state.lock();
        state.in_end.get_or_insert_with(|| end.clone());
        state.out_end.get_or_insert_with(|| end.clone());
        self.readable.notify_one();
        self.writable.notify_waiters();
        self.forget_if_over(&state);
    }

    /// Ends a stream that the peer does not know, so no frame may be sent for the stream.
    pub(crate) fn never_opened(&self) {
        let mut state = self.state.lock();
        state.is_end_sent = true;
        state.is_stopped = true;
        state.in_end.get_or_insert(StreamEnd::Lost);
        state.out_end.get_or_insert(StreamEnd::Lost);
        self.forget_if_over(&state);
    }

    /// Removes the stream from the connection once both sides have ended their sending.
    fn forget_if_over(&self, state: &StreamState) {
        if state.is_end_sent && state.in_end.is_some() {
            self.connection.forget(self.id);
        }
    }
}

// === impl Credit ===

impl Credit<'_> {
    fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for Credit<'_> {
    fn drop(&mut self) {
        self.shared.state.lock().credit += self.bytes;
        self.shared.writable.notify_waiters();
    }
}
