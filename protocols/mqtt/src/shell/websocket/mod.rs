//! A WebSocket as a byte stream (RFC 6455; MQTT 5.0, chapter 6).
//!
//! Packets may span frames in any way, so frames are decoded as their bytes arrive. A frame is
//! never buffered whole, and its length is only counted down. Each write becomes one frame. Only
//! the handshake comes from the library, because the library's framing collects whole messages in
//! its own buffers.

mod decoder;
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
pub(crate) use handshake::upgrade;

/// The first byte of a final binary frame. The server's frames are unmasked.
const BINARY: u8 = 0x82;
const PONG: u8 = 0x8A;
const CLOSE: u8 = 0x88;

/// The close status for a connection that ends without a fault.
const NORMAL_CLOSURE: u16 = 1000;

/// The size of the longest header of a frame from the server.
pub(super) const FRAME_HEADER_BYTES_MAX: u16 = 10;

/// The number of slices, including the frame's header, up to which a write allocates no memory.
const INLINE_SLICES: usize = 17;

/// A WebSocket after its handshake, the server's side.
struct WebSocket {
    inner: Box<dyn Stream>,
    decoder: Decoder,
    /// The bytes that were read together with the handshake.
    ahead: Vec<u8>,
    /// A frame header or control frame that must be written first. It is already written up to
    /// `prefix_at`.
    prefix: Vec<u8>,
    prefix_at: usize,
    /// The unwritten payload bytes of the current frame.
    frame_left: usize,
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
            prefix: Vec::new(),
            prefix_at: 0,
            frame_left: 0,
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

    fn has_prefix(&self) -> bool {
        self.prefix_at < self.prefix.len()
    }

    /// Queues a pending control frame, unless that would put it inside another frame.
    fn queue_reply(&mut self) {
        if self.frame_left > 0 || self.has_prefix() || self.close_sent {
            return;
        }
        match self.decoder.take_reply() {
            Some(Reply::Pong(payload)) => self.set_prefix(PONG, &payload),
            Some(Reply::Close) => self.queue_close(),
            None => {}
        }
    }

    fn queue_close(&mut self) {
        self.close_sent = true;
        self.set_prefix(CLOSE, &NORMAL_CLOSURE.to_be_bytes());
    }

    /// Sets the prefix to a control frame, whose payload is at most 125 bytes.
    fn set_prefix(&mut self, first: u8, payload: &[u8]) {
        self.is_reply_unflushed = true;
        self.prefix.clear();
        self.prefix_at = 0;
        self.prefix.push(first);
        self.prefix.push(u8::try_from(payload.len()).unwrap_or(0));
        self.prefix.extend_from_slice(payload);
    }

    fn begin_frame(&mut self, bytes: usize) {
        self.prefix.clear();
        self.prefix_at = 0;
        self.prefix.push(BINARY);
        match bytes {
            0..=125 => self.prefix.push(bytes as u8),
            126..=0xFFFF => {
                self.prefix.push(126);
                self.prefix.extend_from_slice(&(bytes as u16).to_be_bytes());
            }
            _ => {
                self.prefix.push(127);
                self.prefix.extend_from_slice(&(bytes as u64).to_be_bytes());
            }
        }
        self.frame_left = bytes;
    }

    fn wrote_prefix(&mut self, count: usize) {
        self.prefix_at += count;
        if !self.has_prefix() {
            self.prefix = Vec::new();
            self.prefix_at = 0;
        }
    }

    /// Writes the prefix and any pending control frames.
    fn poll_prefix(&mut self, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        loop {
            self.queue_reply();
            let Some(left @ [_, ..]) = self.prefix.get(self.prefix_at..) else {
                return Poll::Ready(Ok(()));
            };
            let count = ready!(Pin::new(&mut *self.inner).poll_write(task, left))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.wrote_prefix(count);
        }
    }

    /// Writes and flushes the replies to control frames. The stream's writer does not know of these
    /// replies, and would not flush them.
    fn poll_replies(&mut self, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_prefix(task))?;
        if self.is_reply_unflushed {
            ready!(Pin::new(&mut *self.inner).poll_flush(task))?;
            self.is_reply_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Writes the frame's header and as much of its payload as `data` holds, in one write. Empty
    /// slices are passed on, because they end TLS records.
    fn poll_frame(
        &mut self,
        task: &mut TaskContext<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let header = self.prefix.get(self.prefix_at..).unwrap_or_default();
        let mut inline = [IoSlice::new(&[]); INLINE_SLICES];
        let mut allocated = Vec::new();
        let slices = if data.len() < INLINE_SLICES {
            &mut inline[..]
        } else {
            allocated.resize(data.len() + 1, IoSlice::new(&[]));
            &mut allocated[..]
        };

        let mut left = self.frame_left;
        let payload = data.iter().map_while(|slice| {
            if left == 0 {
                return None;
            }
            let part = slice.get(..left).unwrap_or(slice);
            left -= part.len();
            Some(part)
        });
        let parts = (!header.is_empty())
            .then_some(header)
            .into_iter()
            .chain(payload);
        let mut count = 0;
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part);
            count += 1;
        }

        let slices = slices.get(..count).unwrap_or_default();
        let header_bytes = header.len();
        let written = ready!(Pin::new(&mut *self.inner).poll_write_vectored(task, slices))?;
        if written == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        let of_header = written.min(header_bytes);
        self.wrote_prefix(of_header);
        self.frame_left -= written - of_header;
        Poll::Ready(Ok(written - of_header))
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

    /// Writes the slices as one frame. Once the frame's header is queued, the caller must offer the
    /// same bytes again until they are written.
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        task: &mut TaskContext<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let socket = self.get_mut();
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        if bytes == 0 {
            return Poll::Ready(Ok(0));
        }
        loop {
            if socket.frame_left == 0 {
                ready!(socket.poll_prefix(task))?;
                if socket.close_sent {
                    return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
                }
                socket.begin_frame(bytes);
            }
            let written = ready!(socket.poll_frame(task, slices))?;
            if written > 0 {
                return Poll::Ready(Ok(written));
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        let socket = self.get_mut();
        ready!(socket.poll_prefix(task))?;
        Pin::new(&mut *socket.inner).poll_flush(task)
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
        let socket = self.get_mut();
        ready!(socket.poll_prefix(task))?;
        if socket.frame_left == 0 && !socket.close_sent {
            socket.queue_close();
            ready!(socket.poll_prefix(task))?;
        }
        Pin::new(&mut *socket.inner).poll_shutdown(task)
    }
}

#[cfg(test)]
mod tests;
