//! Buffers the bytes from a client until they form packets.

use std::{
    io,
    mem::MaybeUninit,
    pin::Pin,
    task::{Context as TaskContext, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, ReadBuf};

use crate::codec::{
    DecodeError, Frame,
    frame::{self, Check},
    packet::PacketType,
};

/// The maximum size of one read.
pub(crate) const READ_BYTES_MAX: usize = 16 << 10;

/// The bytes that were read but not yet decoded.
///
/// There is no preallocated read buffer. A read goes to the stack and is then copied, so a
/// connection holds only the bytes that its client has sent, and an idle connection holds none.
/// Frames share this memory.
#[derive(Debug, Default)]
pub(crate) struct Input {
    buffer: BytesMut,
    /// The length of the prefix of complete packets that [`Input::extract`] has left in place.
    scanned: usize,
    /// The size of the allocation of which `buffer` is the end.
    allocated: usize,
}

// === impl Input ===

impl Input {
    /// Reads once, at most `bytes_max` and [`READ_BYTES_MAX`] bytes. Returns 0 at the end of the
    /// stream.
    pub(crate) fn poll_fill<S: AsyncRead + Unpin + ?Sized>(
        &mut self,
        stream: &mut S,
        task: &mut TaskContext<'_>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        let mut scratch = [MaybeUninit::uninit(); READ_BYTES_MAX];
        let window = scratch.get_mut(..bytes_max.min(READ_BYTES_MAX));
        let mut read = ReadBuf::uninit(window.unwrap_or_default());
        ready!(Pin::new(stream).poll_read(task, &mut read))?;

        let count = read.filled().len();
        if self.capacity() - self.len() < count {
            self.reallocate(count.max(self.growth()));
        }
        self.buffer.extend_from_slice(read.filled());
        Poll::Ready(Ok(count))
    }

    /// The bytes by which a full buffer grows, unless a read needs more. The buffer doubles up to
    /// the end of its packet, so that not every read copies it.
    pub(crate) fn growth(&self) -> usize {
        self.len().min(self.missing().max(self.scanned))
    }

    /// Grows the buffer if it is full.
    pub(crate) fn make_room(&mut self) {
        if self.capacity() == self.len() {
            self.reallocate(self.growth());
        }
    }

    /// Moves a small rest out of the large allocation that it keeps alive.
    pub(crate) fn compact(&mut self) {
        if self.capacity() < self.allocated / 2 {
            self.reallocate(0);
        }
    }

    fn reallocate(&mut self, room: usize) {
        self.allocated = self.len() + room;
        let mut buffer = BytesMut::with_capacity(self.allocated);
        buffer.extend_from_slice(&self.buffer);
        self.buffer = buffer;
    }

    /// The bytes that the next packet is known to lack.
    pub(crate) fn missing(&self) -> usize {
        match frame::check(&self.buffer, u32::MAX) {
            Ok(Check::NeedMore { buffer_bytes }) => buffer_bytes - self.len(),
            _ => 0,
        }
    }

    /// The buffered bytes and the room behind them.
    pub(crate) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// The number of buffered bytes.
    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    /// Copies the buffered bytes into memory that no earlier frame shares, because the CONNECT
    /// frame holds a password.
    pub(crate) fn detached(mut self) -> Self {
        self.reallocate(0);
        self
    }

    /// The first byte of the next packet.
    pub(crate) fn first_byte(&self) -> Option<u8> {
        self.buffer.first().copied()
    }

    /// The type of the next packet, once its first byte is there.
    pub(crate) fn next_type(&self) -> Option<PacketType> {
        PacketType::from_bits(self.first_byte()? >> 4)
    }

    /// Whether [`Self::frame`] would return a packet or an error.
    pub(crate) fn has_frame(&self, packet_bytes_max: u32) -> bool {
        !matches!(
            frame::check(&self.buffer, packet_bytes_max),
            Ok(Check::NeedMore { .. })
        )
    }

    /// Whether the next packet, which may be incomplete, is a PUBLISH of QoS 1 or 2.
    pub(crate) fn starts_with_acknowledged_publish(&self) -> bool {
        let is_one = |first: &u8| first >> 4 == PacketType::Publish as u8 && first & 0b110 != 0;
        self.buffer.first().is_some_and(is_one)
    }

    /// Removes the next packet, or returns `None` if it is incomplete.
    ///
    /// # Errors
    /// See [`frame::split`].
    pub(crate) fn frame(&mut self, packet_bytes_max: u32) -> Result<Option<Frame>, DecodeError> {
        let before = self.buffer.len();
        let split = frame::split(&mut self.buffer, packet_bytes_max)?;
        self.scanned = self.scanned.saturating_sub(before - self.buffer.len());
        self.free_idle_buffers();
        Ok(split)
    }

    /// Removes all complete packets of the wanted types from anywhere in the buffer. The other
    /// packets keep their order, and are not scanned again. The scan stops at a bad header, which
    /// [`Self::frame`] reports.
    pub(crate) fn extract(
        &mut self,
        packet_bytes_max: u32,
        is_wanted: fn(PacketType) -> bool,
    ) -> Vec<Frame> {
        let mut frames = Vec::new();
        let mut at = self.scanned;
        while let Ok(Check::Ready {
            header_bytes,
            frame_bytes,
        }) = frame::check(&self.buffer[at..], packet_bytes_max)
        {
            let first = self.buffer[at];
            let end = at + frame_bytes;
            if PacketType::from_bits(first >> 4).is_some_and(is_wanted) {
                let body = Bytes::copy_from_slice(&self.buffer[at + header_bytes..end]);
                frames.push(Frame { first, body });
            } else {
                self.buffer.copy_within(at..end, self.scanned);
                self.scanned += frame_bytes;
            }
            at = end;
        }

        if at > self.scanned {
            let rest = self.buffer.len() - at;
            self.buffer.copy_within(at.., self.scanned);
            self.buffer.truncate(self.scanned + rest);
        }
        frames
    }

    /// Returns copies of the complete packets of one type, and leaves the buffer as it is. The scan
    /// stops at a bad header.
    pub(crate) fn peek(&self, packet_bytes_max: u32, wanted: PacketType) -> Vec<Frame> {
        let mut frames = Vec::new();
        let mut rest = &self.buffer[..];
        while let Ok(Check::Ready {
            header_bytes,
            frame_bytes,
        }) = frame::check(rest, packet_bytes_max)
        {
            let first = rest[0];
            if PacketType::from_bits(first >> 4) == Some(wanted) {
                let body = Bytes::copy_from_slice(&rest[header_bytes..frame_bytes]);
                frames.push(Frame { first, body });
            }
            rest = &rest[frame_bytes..];
        }
        frames
    }

    /// As [`Self::frame`], for the first packet.
    ///
    /// # Errors
    /// See [`frame::split_first`].
    pub(crate) fn first_frame(
        &mut self,
        packet_bytes_max: u32,
    ) -> Result<Option<Frame>, DecodeError> {
        let split = frame::split_first(&mut self.buffer, packet_bytes_max)?;
        self.free_idle_buffers();
        Ok(split)
    }

    /// Drops an empty buffer, which would otherwise keep the memory of earlier frames alive.
    fn free_idle_buffers(&mut self) {
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
            self.allocated = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use proptest::prelude::*;

    use super::*;

    fn fill(input: &mut Input, mut bytes: &[u8], bytes_max: usize) -> usize {
        let mut task = TaskContext::from_waker(Waker::noop());
        match input.poll_fill(&mut bytes, &mut task, bytes_max) {
            Poll::Ready(Ok(count)) => count,
            other => panic!("a slice is always ready: {other:?}"),
        }
    }

    #[test]
    fn memory_follows_the_bytes_that_came_not_the_length_that_is_claimed() {
        let mut input = Input::default();
        // A PUBLISH of 268,435,455 bytes, of which three are there.
        assert_eq!(
            fill(&mut input, &[0x30, 0xFF, 0xFF, 0xFF, 0x7F, 1, 2, 3], 4096),
            8
        );
        assert_eq!(input.frame(u32::MAX).expect("legal so far"), None);
        assert!(!input.has_frame(u32::MAX));
        assert!(input.buffer.capacity() <= 64, "{}", input.buffer.capacity());
        assert!(input.has_frame(2_000_000), "an error is to be told");
        assert!(input.frame(2_000_000).is_err());
    }

    #[test]
    fn an_input_that_is_used_up_owns_nothing() {
        let mut input = Input::default();
        fill(&mut input, &[0xC0, 0, 0xC0, 0], 4096);
        assert!(input.frame(100).expect("PINGREQ").is_some());
        assert!(input.has_frame(100));
        assert!(input.frame(100).expect("PINGREQ").is_some());
        assert_eq!(input.buffer.capacity(), 0);
        assert!(!input.has_frame(100));
    }

    proptest! {
        /// However reads, extractions and decoding interleave, every packet comes out once, and
        /// each kind in its order.
        #[test]
        fn extraction_keeps_the_order_of_the_rest(
            is_ack in proptest::collection::vec(any::<bool>(), 0..40),
            steps in proptest::collection::vec((1usize..20, any::<bool>()), 1..10),
        ) {
            let first = |is_ack: bool| if is_ack { 0x40 } else { 0x30 };
            let sent: Vec<_> = (0u8..).zip(&is_ack).map(|(n, &is)| [first(is), 2, 0, n]).collect();
            let (bytes, mut input, mut frames) = (sent.concat(), Input::default(), Vec::new());
            let mut rest = &bytes[..];
            for &(count, decodes) in steps.iter().cycle().take(bytes.len()) {
                rest = &rest[fill(&mut input, rest, count)..];
                frames.extend(input.extract(100, |kind| kind == PacketType::PubAck));
                if decodes {
                    frames.extend(input.frame(100).expect("legal"));
                }
            }
            while let Some(frame) = input.frame(100).expect("legal") {
                prop_assert_eq!(frame.first, 0x30);
                frames.push(frame);
            }
            for kind in [0x30, 0x40] {
                let got = frames.iter().filter(|frame| frame.first == kind);
                let expected = sent.iter().filter(|packet| packet[0] == kind);
                prop_assert!(got.map(|frame| frame.body[1]).eq(expected.map(|packet| packet[3])));
            }
        }
    }

    #[test]
    fn one_read_takes_no_more_than_it_may() {
        let mut input = Input::default();
        assert_eq!(fill(&mut input, &[0x10; 9000], 4096), 4096);
        assert_eq!(
            fill(&mut input, &[0x10; 90_000], usize::MAX),
            READ_BYTES_MAX
        );
        assert_eq!(fill(&mut input, &[], 4096), 0);
    }
}
