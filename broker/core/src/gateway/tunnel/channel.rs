//! One client's byte stream in a tunnel.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;

use super::{Origin, link::TunnelLink, wire};

/// The maximum number of sent but unread bytes of a channel, in each direction.
pub(super) const WINDOW_BYTES: usize = 512 << 10;
/// Credit is returned in steps of at least this size.
const CREDIT_BYTES: usize = WINDOW_BYTES / 4;
/// The maximum size of one message. The limit makes the channels of a link take turns.
const MESSAGE_BYTES_MAX: usize = 128 << 10;

/// An ordered byte stream between a gateway and a broker. Dropping the channel closes both
/// directions, but the other end can still read the bytes that were written.
///
/// `&Channel` implements reading and writing, for one reader and one writer at a time.
pub struct Channel {
    link: Arc<TunnelLink>,
    id: u64,
    pipe: Arc<Pipe>,
    pub(super) origin: Option<Origin>,
}

/// The buffer and flow control state that a channel shares with the channel's link.
pub(super) struct Pipe {
    state: Mutex<PipeState>,
    ending: CancellationToken,
}

#[derive(Default)]
struct PipeState {
    inbox: VecDeque<Bytes>,
    /// The number of received bytes for which no credit has been returned yet.
    received: usize,
    /// The part of `received` that has been read.
    read: usize,
    /// The number of sent bytes for which no credit has come back yet.
    sent: usize,
    reader: Option<Waker>,
    writer: Option<Waker>,
    is_closed: bool,
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

// === impl Pipe ===

impl Pipe {
    pub(super) fn new(ending: CancellationToken) -> Self {
        let state = Mutex::default();
        Self { state, ending }
    }

    /// Queues received bytes for the reader. Returns `None` if the sender has exceeded the window.
    pub(super) fn deliver(&self, bytes: Bytes) -> Option<()> {
        let mut state = self.state.lock();
        state.received =
            Some(state.received + bytes.len()).filter(|total| *total <= WINDOW_BYTES)?;
        state.inbox.push_back(bytes);
        wake(state.reader.take());
        Some(())
    }

    /// Adds credit for the writer. Returns `None` if the credit exceeds the bytes that were sent.
    pub(super) fn add_credit(&self, bytes: usize) -> Option<()> {
        let mut state = self.state.lock();
        state.sent = state.sent.checked_sub(bytes)?;
        wake(state.writer.take());
        Some(())
    }

    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        wake(state.reader.take());
        wake(state.writer.take());
        self.ending.cancel();
    }
}

// === impl Channel ===

impl Channel {
    pub(super) fn new(link: Arc<TunnelLink>, id: u64, pipe: Arc<Pipe>) -> Self {
        Self {
            link,
            id,
            pipe,
            origin: None,
        }
    }

    /// Returns the gateway and listener that the channel's client is connected to. Only the
    /// broker's end knows the origin.
    pub fn origin(&self) -> Option<&Origin> {
        self.origin.as_ref()
    }

    /// The channel's number, which is unique within one link.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// A token that is cancelled when either end closes the channel, the link is lost, or this node
    /// stops.
    pub fn ending(&self) -> &CancellationToken {
        &self.pipe.ending
    }

    /// Closes the channel, like a drop.
    pub fn close(&self) {
        self.link.close_channel(self.id);
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.close();
    }
}

impl AsyncRead for &Channel {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut guard = self.pipe.state.lock();
        let state = &mut *guard;
        if state.inbox.is_empty() && !state.is_closed {
            state.reader = Some(context.waker().clone());
            return Poll::Pending;
        }

        while buffer.remaining() > 0
            && let Some(front) = state.inbox.front_mut()
        {
            let bytes = front.len().min(buffer.remaining());
            buffer.put_slice(&front[..bytes]);
            front.advance(bytes);
            state.read += bytes;
            if front.is_empty() {
                state.inbox.pop_front();
            }
        }

        if state.read >= CREDIT_BYTES {
            let bytes = std::mem::take(&mut state.read);
            state.received -= bytes;
            drop(guard);
            self.link.send(wire::credit(self.id, bytes));
        }

        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for &Channel {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.pipe.state.lock();
        if state.is_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if state.sent == WINDOW_BYTES {
            state.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
        let bytes = bytes.min(WINDOW_BYTES - state.sent).min(MESSAGE_BYTES_MAX);
        state.sent += bytes;
        drop(state);
        if bytes > 0 {
            self.link.send(wire::data(self.id, pieces, bytes));
        }
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close();
        Poll::Ready(Ok(()))
    }
}
