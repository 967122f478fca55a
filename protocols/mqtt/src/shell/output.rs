//! Buffers the bytes for a client until the stream accepts them.
//!
//! Bytes in the output cannot be overtaken. So the output takes only as many messages as the line
//! has lately carried in a fraction of a second, and none while the stream is blocked. The other
//! messages wait outside, where replies pass them.
//!
//! A device must hold a whole TLS record, and may have room for little more than one packet. So
//! with TLS the packets are grouped into chunks of at most [`RECORD_BYTES_MAX`], or of one larger
//! packet. A write puts an empty slice between the chunks, at which the stream ends its record.
//!
//! Over WebSocket, the output puts the header of a frame before each packet.

use std::{
    cell::Cell,
    collections::VecDeque,
    io::{self, IoSlice},
    num::NonZeroU16,
    pin::Pin,
    task::{Context as TaskContext, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use mainstem_broker::PayloadCharge;
use tokio::io::AsyncWrite;

use super::{Transport, websocket};

/// The size of the replies that may wait in the output. A packet that starts below this limit is
/// added whole.
pub(crate) const OUTPUT_BYTES_MAX: usize = 256 << 10;

/// The size of a batch of messages on a slow line, and on a fast one.
const BATCH_BYTES_MIN: usize = 16 << 10;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// A batch is this part of the bytes that the line has lately taken.
const BATCH_PART: usize = 8;

/// The buffered size at which the output of a fast line takes no further message.
const FEED_BYTES_MAX: usize = 64 << 10;

/// The size from which a payload is not copied. The socket then reads the memory that all receivers
/// of the message share.
const SHARED_BYTES_MIN: usize = 4 << 10;

/// The initial capacity of the buffer for small packets.
const TAIL_BYTES: usize = 1024;

/// The largest buffer that a thread keeps in [`SPARE_TAIL`].
const SPARE_BYTES_MAX: usize = 32 << 10;

/// The largest tail that is copied into an allocation of its own size when the stream blocks.
const COMPACTED_BYTES_MAX: usize = 32 << 10;

/// The maximum plain text of a TLS record that holds several packets.
const RECORD_BYTES_MAX: u16 = 512;

/// The maximum number of slices in one vectored write without TLS.
const SLICES_MAX: usize = 16;

thread_local! {
    /// An empty buffer that a connection borrows until its packets are written.
    static SPARE_TAIL: Cell<BytesMut> = Cell::default();
}

/// The packets to write, complete and in order.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// The bytes to write before `tail`, each with the charge that its receivers share. No chunk is
    /// empty.
    chunks: VecDeque<(Bytes, Option<PayloadCharge>)>,
    chunk_bytes: usize,
    /// The original size of the chunks that have a charge.
    charged_bytes: usize,
    /// Small packets after the last chunk.
    tail: BytesMut,
    /// The written bytes of the first chunk, which stay in memory with its rest.
    chunk_written: usize,
    /// The bytes that were written to the stream since the last flush.
    unflushed: usize,
    /// The bytes that the stream has taken, halved for each second up to `aged_at_s`.
    recent_bytes: usize,
    aged_at_s: u64,
    /// The number of buffered bytes before the packet that is being added.
    packet_start: usize,
    /// The packets that the connection has added.
    added: PacketTotals,
    /// The value of `added` when the stream last took bytes.
    sent: PacketTotals,
    /// The size up to which packets share a TLS record. `None` without TLS.
    record_bytes_max: Option<NonZeroU16>,
    is_websocket: bool,
    /// Whether the stream did not take everything at the last write.
    is_blocked: bool,
}

/// The number of some packets, and the size of the largest.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PacketTotals {
    pub(crate) count: u32,
    pub(crate) largest_bytes: u32,
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Written {
    /// The number of bytes that the stream accepted.
    pub(crate) bytes: usize,
    /// Whether nothing is left.
    pub(crate) all: bool,
}

// === impl Output ===

impl Output {
    pub(crate) fn new(transport: Transport) -> Self {
        let record_bytes_max = match transport {
            Transport::Tcp | Transport::WebSocket => None,
            Transport::Tls | Transport::SecureWebSocket => NonZeroU16::new(RECORD_BYTES_MAX),
        };

        Self {
            record_bytes_max,
            is_websocket: matches!(transport, Transport::WebSocket | Transport::SecureWebSocket),
            ..Self::default()
        }
    }

    /// The number of buffered bytes.
    pub(crate) fn len(&self) -> usize {
        self.chunk_bytes + self.tail.len()
    }

    /// The memory that the output and the stream hold for the client, without the payloads that are
    /// charged already.
    pub(crate) fn charge(&self) -> usize {
        let chunks = self.chunk_written + self.chunk_bytes - self.charged_bytes;
        chunks + self.tail.capacity() + self.unflushed
    }

    /// The size of the next batch of messages, which the line is expected to take soon.
    pub(crate) fn batch_bytes(&self) -> usize {
        (self.recent_bytes / BATCH_PART).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX)
    }

    fn feed_bytes(&self) -> usize {
        self.batch_bytes().min(FEED_BYTES_MAX)
    }

    /// Lets earlier writes count less for the size of a batch.
    pub(crate) fn age(&mut self, now: Duration) {
        let seconds = now.as_secs().saturating_sub(self.aged_at_s);
        self.recent_bytes >>= seconds.min(u64::from(usize::BITS - 1));
        self.aged_at_s = now.as_secs();
    }

    /// The packets up to the last write that the stream has accepted, in whole or in part.
    pub(crate) fn sent(&self) -> PacketTotals {
        self.sent
    }

    /// Drops the buffered packets, because a write has failed.
    pub(crate) fn discard(&mut self) {
        *self = Self {
            sent: self.sent,
            is_websocket: self.is_websocket,
            ..Self::default()
        };
    }

    /// Whether another message may be added.
    pub(crate) fn has_room(&self) -> bool {
        !self.is_blocked && self.len() < self.feed_bytes()
    }

    /// Whether everything is written and flushed.
    pub(crate) fn is_idle(&self) -> bool {
        self.unflushed == 0 && self.len() == 0
    }

    /// The buffer to which small packets are appended. [`Self::end_packet`] must follow each.
    pub(crate) fn tail(&mut self) -> &mut BytesMut {
        if self.tail.capacity() == 0 {
            // A blocked connection would keep the thread's buffer until its client reads.
            if !self.is_blocked {
                self.tail = SPARE_TAIL.take();
            }
            self.tail.reserve(TAIL_BYTES);
        }
        &mut self.tail
    }

    /// Appends the payload that ends a packet: copied if it is small, shared if it is large.
    pub(crate) fn put_payload(&mut self, payload: &Bytes, charge: Option<&PayloadCharge>) {
        if payload.len() < SHARED_BYTES_MIN {
            self.tail().extend_from_slice(payload);
            return;
        }

        self.count_and_frame_packet(payload.len());
        if self.record_bytes_max.is_some() {
            self.separate_packet();
        }
        self.push_chunk_of_tail(self.tail.len());
        self.chunk_bytes += payload.len();
        self.charged_bytes += charge.map_or(0, |_| payload.len());
        self.chunks.push_back((payload.clone(), charge.cloned()));
    }

    /// Marks the end of the packet that was just added.
    pub(crate) fn end_packet(&mut self) {
        let has_shared_payload = self.packet_start < self.chunk_bytes;
        if !has_shared_payload {
            self.count_and_frame_packet(0);
        }

        if let Some(record_bytes_max) = self.record_bytes_max
            && self.tail.len() > usize::from(record_bytes_max.get())
        {
            self.separate_packet();
            // A tail that shares its memory with chunks would grow by one packet at a time.
            if self.tail.capacity() - self.tail.len() < TAIL_BYTES {
                self.tail.reserve(BATCH_BYTES_MIN);
            }
        }

        self.packet_start = self.len();
    }

    /// Counts the packet that is being added, and gives it a frame over WebSocket. The packet is the
    /// end of the tail, and `shared_bytes` that follow.
    fn count_and_frame_packet(&mut self, shared_bytes: usize) {
        let start = self.packet_start.saturating_sub(self.chunk_bytes);
        let bytes = self.tail.len() - start + shared_bytes;
        if self.is_websocket {
            websocket::insert_frame_header(&mut self.tail, start, bytes);
        }

        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.added.count = self.added.count.saturating_add(1);
        self.added.largest_bytes = self.added.largest_bytes.max(bytes);
    }

    /// Moves the earlier packets out of the tail, so that the last packet begins a TLS record.
    fn separate_packet(&mut self) {
        self.push_chunk_of_tail(self.packet_start.saturating_sub(self.chunk_bytes));
    }

    /// Turns the first `count` bytes of the tail into a chunk.
    fn push_chunk_of_tail(&mut self, count: usize) {
        if count == 0 {
            return;
        }

        let tail = self.tail.split_to(count).freeze();
        self.chunk_bytes += tail.len();
        self.chunks.push_back((tail, None));
    }

    /// Writes until the stream takes no more. Each write is flushed before the next, so that the
    /// stream's own buffer stays small.
    ///
    /// # Errors
    /// The stream's errors, and `WriteZero` if the stream is ready but accepts no bytes.
    pub(crate) fn poll_write<S: AsyncWrite + Unpin + ?Sized>(
        &mut self,
        stream: &mut S,
        task: &mut TaskContext<'_>,
    ) -> io::Result<Written> {
        let mut bytes = 0;
        while !self.is_idle() {
            let Poll::Ready(count) = self.poll_step(Pin::new(&mut *stream), task)? else {
                self.block();
                return Ok(Written { bytes, all: false });
            };
            bytes += count;
        }
        self.is_blocked = false;
        let mut tail = std::mem::take(&mut self.tail);
        // Only a request beyond the room that is left recovers the room of the written bytes.
        let wanted = TAIL_BYTES.max(tail.capacity() + 1);
        if tail.try_reclaim(wanted) && tail.capacity() <= SPARE_BYTES_MAX {
            SPARE_TAIL.set(tail);
        }
        self.chunks = VecDeque::new();
        Ok(Written { bytes, all: true })
    }

    /// Flushes the last write, or else writes once. Returns the number of bytes written.
    fn poll_step<S: AsyncWrite + ?Sized>(
        &mut self,
        stream: Pin<&mut S>,
        task: &mut TaskContext<'_>,
    ) -> Poll<io::Result<usize>> {
        if self.unflushed > 0 {
            ready!(stream.poll_flush(task))?;
            self.unflushed = 0;
            return Poll::Ready(Ok(0));
        }
        let count = ready!(self.poll_write_once(stream, task))?;
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.advance(count);
        self.packet_start = self.len();
        self.sent = self.added;
        self.unflushed = count;
        self.recent_bytes = self.recent_bytes.saturating_add(count);
        Poll::Ready(Ok(count))
    }

    /// Marks the output as blocked, and compacts the small packets. The client may never read the
    /// rest, which must not pin the memory of the bytes already written.
    fn block(&mut self) {
        if self.is_blocked {
            return;
        }
        if self.tail.len() <= COMPACTED_BYTES_MAX {
            self.tail = BytesMut::from(&self.tail[..]);
        }
        for (chunk, _) in &mut self.chunks {
            if chunk.len() < SHARED_BYTES_MIN {
                *chunk = Bytes::copy_from_slice(&chunk[..]);
            }
        }
        self.is_blocked = true;
    }

    /// As [`Self::poll_write`]; ready when everything is written and flushed.
    pub(crate) fn poll_write_all<S: AsyncWrite + Unpin + ?Sized>(
        &mut self,
        stream: &mut S,
        task: &mut TaskContext<'_>,
    ) -> Poll<io::Result<()>> {
        if self.poll_write(stream, task)?.all {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    }

    fn poll_write_once<S: AsyncWrite + ?Sized>(
        &self,
        stream: Pin<&mut S>,
        task: &mut TaskContext<'_>,
    ) -> Poll<io::Result<usize>> {
        if self.record_bytes_max.is_some() {
            return self.poll_write_records(stream, task);
        }
        if self.chunks.is_empty() {
            return stream.poll_write(task, &self.tail);
        }

        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let mut count = 0;
        for (slice, chunk) in slices.iter_mut().zip(self.waiting()) {
            *slice = IoSlice::new(chunk);
            count += 1;
        }
        stream.poll_write_vectored(task, slices.get(..count).unwrap_or_default())
    }

    /// Writes each chunk as records of its own. TLS encrypts into a buffer, so the stream is offered
    /// only as much at a time as the line takes.
    fn poll_write_records<S: AsyncWrite + ?Sized>(
        &self,
        stream: Pin<&mut S>,
        task: &mut TaskContext<'_>,
    ) -> Poll<io::Result<usize>> {
        let mut left = self.feed_bytes();
        if self.chunks.is_empty() {
            return stream.poll_write(task, &self.tail[..self.tail.len().min(left)]);
        }

        let mut slices = Vec::with_capacity(2 * (self.chunks.len() + 1));
        for chunk in self.waiting() {
            // A small chunk is offered whole, or its rest would need a write of its own.
            let count = chunk.len().min(left.max(SHARED_BYTES_MIN));
            slices.extend([IoSlice::new(&chunk[..count]), IoSlice::new(&[])]);
            left = left.saturating_sub(count);
            if left == 0 {
                break;
            }
        }
        stream.poll_write_vectored(task, &slices)
    }

    /// The chunks and then the tail, unless it is empty.
    fn waiting(&self) -> impl Iterator<Item = &[u8]> {
        let tail = (!self.tail.is_empty()).then_some(&self.tail[..]);
        self.chunks.iter().map(|(chunk, _)| &chunk[..]).chain(tail)
    }

    fn advance(&mut self, mut count: usize) {
        while count > 0 {
            let Some((chunk, charge)) = self.chunks.front_mut() else {
                self.tail.advance(count.min(self.tail.len()));
                return;
            };
            let taken = count.min(chunk.len());
            chunk.advance(taken);
            self.chunk_bytes -= taken;
            self.chunk_written += taken;
            count -= taken;
            if chunk.is_empty() {
                self.charged_bytes -= charge.as_ref().map_or(0, |_| self.chunk_written);
                self.chunk_written = 0;
                self.chunks.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use proptest::prelude::*;

    use super::*;

    /// Takes at most `piece` bytes of a write, and is not ready every other time.
    struct Slow {
        taken: Vec<u8>,
        piece: usize,
        ready: bool,
    }

    impl AsyncWrite for Slow {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut TaskContext<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.ready = !self.ready;
            if !self.ready {
                return Poll::Pending;
            }
            let count = bytes.len().min(self.piece);
            self.taken.extend_from_slice(&bytes[..count]);
            Poll::Ready(Ok(count))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut TaskContext<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    proptest! {
        /// Whatever is put in comes out, in order, however slowly it is taken; in the end nothing
        /// is kept.
        #[test]
        fn bytes_come_out_as_they_were_put_in(
            sizes in proptest::collection::vec((0usize..6000, any::<bool>()), 0..20),
            piece in 1usize..9000,
            has_tls in any::<bool>(),
        ) {
            let mut output = Output::new(if has_tls { Transport::Tls } else { Transport::Tcp });
            let mut slow = Slow { taken: Vec::new(), piece, ready: false };
            let mut expected = Vec::new();
            let mut task = TaskContext::from_waker(Waker::noop());
            for (at, &(size, write)) in sizes.iter().enumerate() {
                let payload = Bytes::from(vec![at as u8; size]);
                output.tail().extend_from_slice(&[0xAA, at as u8]);
                output.put_payload(&payload, None);
                output.end_packet();
                expected.extend_from_slice(&[0xAA, at as u8]);
                expected.extend_from_slice(&payload);
                if write {
                    output.poll_write(&mut slow, &mut task).expect("writes");
                }
                prop_assert_eq!(output.len() + slow.taken.len(), expected.len());
            }
            while !output.poll_write(&mut slow, &mut task).expect("writes").all {}
            prop_assert_eq!(slow.taken, expected);
            prop_assert!(output.is_idle());
            prop_assert_eq!(output.charge() + output.chunks.capacity(), 0);
        }
    }

    #[test]
    fn packets_share_a_tls_record_only_up_to_its_limit() {
        let mut output = Output::new(Transport::Tls);
        for size in [200, 312, 2, 511, 513, 2, 2, 2 + SHARED_BYTES_MIN, 300] {
            output.tail().extend_from_slice(&[0; 2]);
            output.put_payload(&Bytes::from(vec![0; size - 2]), None);
            output.end_packet();
        }

        let records: Vec<_> = output.waiting().map(<[u8]>::len).collect();
        assert_eq!(records, [512, 2, 511, 513, 4, 2, SHARED_BYTES_MIN, 300]);
    }

    #[test]
    fn each_packet_gets_a_frame_whose_header_counts_towards_a_tls_record() {
        let mut output = Output::new(Transport::SecureWebSocket);
        for size in [100, 406, 2, 2 + SHARED_BYTES_MIN, 2] {
            output.tail().extend_from_slice(&[0; 2]);
            output.put_payload(&Bytes::from(vec![0; size - 2]), None);
            output.end_packet();
        }

        let records: Vec<_> = output.waiting().collect();
        let first = [&[0x82, 100][..], &[0; 100], &[0x82, 126, 1, 150], &[0; 406]].concat();
        let small = [0x82, 2, 0, 0];
        let head = [0x82, 126, 16, 2, 0, 0];
        assert_eq!(
            records,
            [&first[..], &small, &head, &[0; SHARED_BYTES_MIN], &small]
        );
        assert_eq!((output.added.count, output.added.largest_bytes), (5, 4098));
    }

    #[test]
    fn a_grown_buffer_is_reused_and_a_blocked_output_does_not_keep_it() {
        let mut task = TaskContext::from_waker(Waker::noop());
        let mut output = Output::default();
        output.tail().extend_from_slice(&[1; 8 * TAIL_BYTES]);
        output
            .poll_write(&mut Vec::<u8>::new(), &mut task)
            .expect("writes");
        assert!(output.tail().capacity() >= 8 * TAIL_BYTES);

        output.tail().extend_from_slice(&[2; 10]);
        output.put_payload(&Bytes::from(vec![3; SHARED_BYTES_MIN]), None);
        let header = output.chunks[0].0.clone();
        output.block();
        assert_eq!(output.chunks[0].0, header);
        assert!(header.is_unique());
    }

    #[test]
    fn a_batch_follows_what_the_line_has_lately_taken() {
        let mut task = TaskContext::from_waker(Waker::noop());
        let mut output = Output::default();
        assert_eq!(output.batch_bytes(), BATCH_BYTES_MIN);
        output.put_payload(&Bytes::from(vec![7; 4 << 20]), None);
        let written = output.poll_write(&mut tokio::io::sink(), &mut task);
        assert!(written.expect("writes").all);
        assert_eq!(output.batch_bytes(), 512 << 10);
        output.age(Duration::from_secs(2));
        assert_eq!(output.batch_bytes(), 128 << 10);
        output.age(Duration::from_secs(1000));
        assert_eq!(output.batch_bytes(), BATCH_BYTES_MIN);
    }

    #[test]
    fn a_large_payload_is_not_copied() {
        let mut output = Output::default();
        let payload = Bytes::from(vec![7; SHARED_BYTES_MIN]);
        output.put_payload(&payload, None);
        assert_eq!(output.chunks[0].0.as_ptr(), payload.as_ptr());
        assert_eq!(output.len(), SHARED_BYTES_MIN);
    }
}
