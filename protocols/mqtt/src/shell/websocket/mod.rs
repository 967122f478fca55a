//! A WebSocket as a byte stream (RFC 6455; MQTT 5.0, chapter 6).
//!
//! A client's packets may span frames in any way, so frames are decoded as their bytes arrive. A
//! frame is never buffered whole, and its length is only counted down. Only the handshake comes
//! from the library, because the library's framing collects whole messages in its own buffers.
//!
//! Each of the server's packets is one whole frame, because clients such as Paho for C handle only
//! the first packet of a frame. The connection's output adds the headers as it buffers the packets,
//! which needs no further copy or write. This stream passes those frames on unchanged, and puts its
//! control frames between them.

mod decoder;
mod encoder;
mod handshake;
mod origin;

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context as TaskContext, Poll, ready},
};

use mainstem_env::{Stream, TcpControl};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use decoder::{Decoder, FrameError, Reply};
use encoder::FramePosition;
pub(crate) use encoder::insert_frame_header;
pub(crate) use handshake::upgrade;

/// The first bytes of the server's control frames.
const PONG: u8 = 0x8A;
const CLOSE: u8 = 0x88;

/// The close status for a connection that ends without a fault.
const NORMAL_CLOSURE: u16 = 1000;

/// A WebSocket after its handshake, the server's side.
struct WebSocket {
    inner: Box<dyn Stream>,
    decoder: Decoder,
    /// The bytes that were read together with the handshake.
    ahead: Vec<u8>,
    /// The unwritten rest of a control frame, which must be written first.
    control: Vec<u8>,
    position: FramePosition,
    close_sent: bool,
    /// Whether a control frame may still be in the buffer of the inner stream, as TLS has one.
    is_reply_unflushed: bool,
}

/// Whether an error of a stream is the client's violation of WebSocket, not a broken connection
/// or a bad TLS record.
pub(crate) fn is_violation(error: &io::Error) -> bool {
    let cause = error.get_ref();
    cause.is_some_and(|cause| cause.is::<FrameError>() || cause.is::<handshake::Rejection>())
}

// === impl WebSocket ===

impl WebSocket {
    fn new(inner: Box<dyn Stream>, ahead: Vec<u8>, frame_bytes_max: usize) -> Self {
        Self {
            inner,
            decoder: Decoder::new(frame_bytes_max as u64),
            ahead,
            control: Vec::new(),
            position: FramePosition::BetweenFrames,
            close_sent: false,
            is_reply_unflushed: false,
        }
    }

    /// Reads raw bytes, and leaves their payload in `place`. Returns the numbers of raw bytes and
    /// of payload bytes.
    fn poll_read_raw(
        &mut self,
        task: &mut TaskContext<'_>,
        place: &mut [u8],
    ) -> Poll<io::Result<(usize, usize)>> {
        let raw = if self.ahead.is_empty() {
            let mut read = ReadBuf::new(place);
            ready!(Pin::new(&mut *self.inner).poll_read(task, &mut read))?;
            read.filled().len()
        } else {
            let count = self.ahead.len().min(place.len());
            for (to, from) in place.iter_mut().zip(self.ahead.drain(..count)) {
                *to = from;
            }
            if self.ahead.is_empty() {
                self.ahead = Vec::new();
            }
            count
        };
        let payload = self
            .decoder
            .decode(place.get_mut(..raw).unwrap_or_default())?;
        Poll::Ready(Ok((raw, payload)))
    }

    /// Whether a control frame may be queued, which must not land inside another frame.
    fn takes_control(&self) -> bool {
        self.position == FramePosition::BetweenFrames && self.control.is_empty() && !self.close_sent
    }

    fn queue_reply(&mut self) {
        if !self.takes_control() {
            return;
        }
        match self.decoder.take_reply() {
            Some(Reply::Pong(payload)) => self.queue_control(PONG, &payload),
            Some(Reply::Close) => self.queue_close(),
            None => {}
        }
    }

    fn queue_close(&mut self) {
        self.close_sent = true;
        self.queue_control(CLOSE, &NORMAL_CLOSURE.to_be_bytes());
    }

    /// Queues a control frame, whose payload is at most 125 bytes.
    fn queue_control(&mut self, first: u8, payload: &[u8]) {
        let header = [first, u8::try_from(payload.len()).unwrap_or(0)];
        self.control = [&header, payload].concat();
        self.is_reply_unflushed = true;
    }

    /// Writes the pending control frames, unless a binary frame is unfinished.
    fn poll_control(&mut self, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        loop {
            self.queue_reply();
            if self.control.is_empty() {
                return Poll::Ready(Ok(()));
            }

            let count = ready!(Pin::new(&mut *self.inner).poll_write(task, &self.control))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.control = self.control.split_off(count);
        }
    }

    /// Writes and flushes the replies to control frames. The stream's writer does not know of these
    /// replies, and would not flush them.
    fn poll_replies(&mut self, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_control(task))?;
        if self.is_reply_unflushed {
            ready!(Pin::new(&mut *self.inner).poll_flush(task))?;
            self.is_reply_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Writes frames. Empty slices are passed on, because they end TLS records.
    fn poll_frames(
        &mut self,
        task: &mut TaskContext<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let inner = Pin::new(&mut *self.inner);
        let mut filled = slices.iter().filter(|slice| !slice.is_empty());

        // A reply that is still pending waits for the end of a frame. Writes to a slow client seldom
        // end there by themselves.
        if self.decoder.has_reply()
            && let Some(first) = filled.next()
        {
            let rest_of_frame = first.get(..self.position.known_bytes_left());
            return inner.poll_write(task, rest_of_frame.unwrap_or(first));
        }

        match slices {
            [only] => inner.poll_write(task, only),
            _ => inner.poll_write_vectored(task, slices),
        }
    }
}

impl Stream for WebSocket {
    fn has_unread(&self) -> bool {
        self.inner.has_unread()
    }

    fn tcp(&self) -> Option<TcpControl<'_>> {
        self.inner.tcp()
    }
}

impl AsyncRead for WebSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        task: &mut TaskContext<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let socket = self.get_mut();
        while buffer.remaining() > 0 {
            // A pong that cannot be written yet waits, and a later ping replaces it. If the peer is
            // gone, the bytes that it sent are still read, and then the read fails.
            let _ = socket.poll_replies(task);
            if socket.decoder.is_closed() {
                break;
            }
            // The bytes are decoded in place, because a payload is never longer than its frame.
            let place = buffer.initialize_unfilled();
            let (raw, payload) = ready!(socket.poll_read_raw(task, place))?;
            buffer.advance(payload);
            if raw == 0 || payload > 0 {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WebSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        task: &mut TaskContext<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(task, &[IoSlice::new(bytes)])
    }

    /// Writes the slices, which must continue a sequence of binary frames.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut TaskContext<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let socket = self.get_mut();
        ready!(socket.poll_control(task))?;
        if socket.close_sent {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        let written = ready!(socket.poll_frames(task, slices))?;
        let mut left = written;
        for slice in slices {
            let part = slice.get(..left).unwrap_or(slice);
            socket.position.advance(part);
            left -= part.len();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        let socket = self.get_mut();
        ready!(socket.poll_control(task))?;
        Pin::new(&mut *socket.inner).poll_flush(task)
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        let socket = self.get_mut();
        ready!(socket.poll_control(task))?;
        if socket.takes_control() {
            socket.queue_close();
            ready!(socket.poll_control(task))?;
        }
        Pin::new(&mut *socket.inner).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests;
