//! Writes several TLS records at once, and lets the caller choose where they end.
//!
//! A client must hold a whole record before it can decrypt any of it, and a small device has room
//! for little more than one message. So an empty slice in a vectored write ends a record. The
//! records are collected in a buffer, and reach the socket in one write. A provider's maximum
//! fragment size would not do, because it also splits the messages of the handshake, which old
//! versions of Mbed TLS cannot join.
//!
//! A client may also ask for a maximum size (`client_hello`). Its records then end at that size too.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use mainstem_env::Stream;

/// The plain text after which one write accepts no further record.
pub(super) const WRITE_BYTES_MAX: usize = 64 << 10;

/// The bytes that a record adds to its plain text, with the usual ciphers.
const RECORD_OVERHEAD_BYTES: usize = 29;

/// The record size for which the buffer is reserved. Clients seldom ask for less.
const SMALL_RECORD_BYTES: usize = 512;

/// A provider's connection, which can encrypt without writing to its socket.
pub(super) trait RecordWriter {
    /// Appends records for `plain` to the buffer, and returns the number of bytes that they cover.
    /// `plain` is not empty, and at least one byte is taken.
    fn encrypt(&mut self, plain: &[IoSlice<'_>]) -> io::Result<usize>;

    fn buffer_and_socket(&mut self) -> (&mut RecordBuffer, &mut dyn Stream);

    /// The most plain text in one record. `None` unless the client has asked for a limit.
    fn record_bytes_max(&self) -> Option<u16>;

    /// Whether an empty slice in a write still ends a record.
    fn separates_records(&self) -> bool {
        true
    }
}

/// The encrypted records that wait for the socket. An empty buffer holds no memory.
#[derive(Default)]
pub(super) struct RecordBuffer {
    pub(super) bytes: Vec<u8>,
    /// The number of bytes that the socket has accepted.
    sent: usize,
}

pub(super) fn total_bytes(slices: &[IoSlice<'_>]) -> usize {
    slices.iter().map(|slice| slice.len()).sum()
}

/// Copies the slices into one buffer, up to [`WRITE_BYTES_MAX`].
pub(super) fn join(slices: &[IoSlice<'_>]) -> Vec<u8> {
    let mut joined = Vec::with_capacity(total_bytes(slices).min(WRITE_BYTES_MAX));
    for slice in slices {
        let count = slice.len().min(WRITE_BYTES_MAX - joined.len());
        joined.extend_from_slice(&slice[..count]);
    }
    joined
}

/// Writes the slices, and begins a new record after each empty one. Records that the socket does
/// not accept stay in the buffer until the next write or flush.
pub(super) fn poll_write(
    writer: &mut impl RecordWriter,
    context: &mut Context<'_>,
    slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    let separates_records = writer.separates_records();
    let (buffer, socket) = writer.buffer_and_socket();
    ready!(buffer.poll_send(socket, context))?;

    let records = slices
        .split(|slice| separates_records && slice.is_empty())
        .filter(|record| record.iter().any(|slice| !slice.is_empty()));
    let plain_bytes = total_bytes(slices).min(WRITE_BYTES_MAX);
    let records_max = records.clone().count() + plain_bytes / SMALL_RECORD_BYTES;
    let overhead = records_max * RECORD_OVERHEAD_BYTES;
    buffer.bytes.reserve(plain_bytes + overhead);

    let mut written = 0;
    for record in records {
        let count = encrypt_within_limit(writer, record)?;
        written += count;
        if count < total_bytes(record) || written >= WRITE_BYTES_MAX {
            break;
        }
    }

    let (buffer, socket) = writer.buffer_and_socket();
    match buffer.poll_send(socket, context) {
        Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
        Poll::Ready(Ok(())) | Poll::Pending => Poll::Ready(Ok(written)),
    }
}

/// As [`RecordWriter::encrypt`], in records of the size that the client has asked for.
fn encrypt_within_limit(
    writer: &mut impl RecordWriter,
    plain: &[IoSlice<'_>],
) -> io::Result<usize> {
    let Some(record_bytes_max) = writer.record_bytes_max() else {
        return writer.encrypt(plain);
    };

    let mut written = 0;
    for record in join(plain).chunks(record_bytes_max.into()) {
        let count = writer.encrypt(&[IoSlice::new(record)])?;
        written += count;
        if count < record.len() {
            break;
        }
    }
    Ok(written)
}

// === impl RecordBuffer ===

impl RecordBuffer {
    /// Writes to `socket` until the buffer is empty.
    pub(super) fn poll_send(
        &mut self,
        socket: &mut dyn Stream,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.sent < self.bytes.len() {
            let rest = &self.bytes[self.sent..];
            match ready!(Pin::new(&mut *socket).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.sent += count,
            }
        }

        *self = Self::default();
        Poll::Ready(Ok(()))
    }
}
