//! The stream of a TLS connection. An idle stream holds the library's state, and with rustls a 4
//! KiB read buffer.

use std::{
    io::{self, IoSlice, Read as _, Write as _},
    pin::{Pin, pin},
    task::{Context, Poll, Waker, ready},
};

use mainstem_env::{Stream, TcpControl};
use rustls::{ProtocolVersion, ServerConnection};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::{
    client_hello::ClientHello,
    records::{self, RecordBuffer, RecordWriter},
    revocation::{Half, Registration},
};

/// The size of one read from the socket while a client sends in bulk.
const READ_AHEAD_BYTES: usize = 32 << 10;

/// The smallest read of plain text for which the socket is read ahead. A caller that asks for less
/// may be short of memory.
const BULK_READ_BYTES_MIN: usize = 16 << 10;

/// The number of separate records after which a TLS 1.2 connection of rustls fills its records
/// again, up to the size that the client allows. TLS 1.2 cannot renew its keys, so rustls closes
/// such a connection after 2^24 records.
pub(super) const TLS12_SEPARATE_RECORDS_MAX: u32 = if cfg!(test) { 1000 } else { 1 << 22 };

/// A provider's connection after its handshake.
pub(super) trait Session:
    RecordWriter + AsyncRead + AsyncWrite + Send + Sync + Unpin
{
    fn socket(&self) -> &dyn Stream;

    /// Sets whether reads may take more from the socket than the provider needs.
    fn allow_read_ahead(&mut self, _is_allowed: bool) {}

    /// Reads plain text. An error comes only after all that the client has sent before it.
    fn poll_read_plain(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(self).poll_read(context, buffer)
    }
}

impl Session for tokio_rustls::server::TlsStream<ReadAhead> {
    fn socket(&self) -> &dyn Stream {
        &*self.get_ref().0.socket
    }

    fn allow_read_ahead(&mut self, is_allowed: bool) {
        self.get_mut().0.is_allowed = is_allowed;
    }

    /// rustls reports an alert at once, even if it has decrypted earlier records in the same read.
    fn poll_read_plain(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let error = match self.get_mut().0.read_error.take() {
            Some(error) => error,
            None => match Pin::new(&mut *self).poll_read(context, buffer) {
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::InvalidData => error,
                polled => return polled,
            },
        };

        let (socket, connection) = self.get_mut();
        let Ok(count @ 1..) = connection.reader().read(buffer.initialize_unfilled()) else {
            return Poll::Ready(Err(error));
        };
        buffer.advance(count);
        socket.read_error = Some(error);
        Poll::Ready(Ok(()))
    }
}

impl RecordWriter for tokio_rustls::server::TlsStream<ReadAhead> {
    fn encrypt(&mut self, plain: &[IoSlice<'_>]) -> io::Result<usize> {
        let (socket, connection) = self.get_mut();
        socket.encrypt(connection, plain)
    }

    fn record_bytes_max(&self) -> Option<u16> {
        self.get_ref().0.record_bytes_max
    }

    fn buffer_and_socket(&mut self) -> (&mut RecordBuffer, &mut dyn Stream) {
        let below = self.get_mut().0;
        (&mut below.output, &mut *below.socket)
    }

    fn separates_records(&self) -> bool {
        let (socket, connection) = self.get_ref();
        socket.separate_records < TLS12_SEPARATE_RECORDS_MAX
            || connection.protocol_version() != Some(ProtocolVersion::TLSv1_2)
    }
}

/// The plain text of a connection. Writes may stay buffered until a flush; the slices of a vectored write
/// share records, except across an empty slice. It fails with `ConnectionAborted` once the client's
/// certificate is revoked.
pub(super) struct TlsStream<S: Session> {
    /// `None` once the stream is closed for a revocation.
    session: Option<S>,
    registration: Option<Registration>,
}

/// The socket below rustls, which reads only 4 KiB at a time. After a read that filled rustls's
/// buffer, this wrapper reads more at once, into a buffer that exists only while it holds bytes.
pub(super) struct ReadAhead {
    socket: Box<dyn Stream>,
    is_allowed: bool,
    is_bulk: bool,
    buffer: Vec<u8>,
    /// The number of bytes of `buffer` that were passed to rustls.
    taken: usize,
    /// The TLS error that follows the plain text which rustls still holds.
    read_error: Option<io::Error>,
    /// The separate records, which are sent before anything that rustls writes later.
    output: RecordBuffer,
    /// The number of separate records that the connection has written.
    separate_records: u32,
    /// The most plain text in one record. `None` unless the client has asked for a limit.
    record_bytes_max: Option<u16>,
}

// === impl TlsStream ===

impl<S: Session> TlsStream<S> {
    pub(super) fn new(session: S, registration: Option<Registration>) -> Self {
        Self {
            session: Some(session),
            registration,
        }
    }

    fn poll<T>(
        &mut self,
        half: Half,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self
            .registration
            .as_ref()
            .is_some_and(Registration::is_revoked)
        {
            // The socket closes now, however long the protocol takes to end.
            self.session = None;
        }
        let Some(session) = &mut self.session else {
            let why = "the client certificate is revoked";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, why)));
        };
        let polled = poll(Pin::new(session), context);
        if let (Poll::Pending, Some(registration)) = (&polled, &self.registration) {
            registration.wake_on_revocation(half, context.waker());
        }
        polled
    }
}

impl<S: Session> Stream for TlsStream<S> {
    fn has_unread(&self) -> bool {
        let socket = self.session.as_ref().map(S::socket);
        socket.is_some_and(Stream::has_unread)
    }

    fn tcp(&self) -> Option<TcpControl<'_>> {
        self.session.as_ref()?.socket().tcp()
    }
}

impl<S: Session> AsyncRead for TlsStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(session) = &mut self.session {
            session.allow_read_ahead(buffer.remaining() >= BULK_READ_BYTES_MIN);
        }
        match ready!(self.poll(Half::Read, context, |session, context| {
            session.get_mut().poll_read_plain(context, buffer)
        })) {
            // Many clients close without close_notify. Our protocols have frames, so they notice a cut.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            result => Poll::Ready(result),
        }
    }
}

impl<S: Session> AsyncWrite for TlsStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll(Half::Write, context, |session, context| {
            if session.record_bytes_max().is_some() {
                records::poll_write(session.get_mut(), context, &[IoSlice::new(bytes)])
            } else {
                session.poll_write(context, bytes)
            }
        })
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(Half::Write, context, |session, context| {
            let has_record_ends = slices.iter().any(|slice| slice.is_empty());
            if session.record_bytes_max().is_some()
                || (has_record_ends && session.separates_records())
            {
                records::poll_write(session.get_mut(), context, slices)
            } else {
                session.poll_write_vectored(context, slices)
            }
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(Half::Write, context, |session, context| {
            session.poll_flush(context)
        })
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(Half::Write, context, |session, context| {
            session.poll_shutdown(context)
        })
    }
}

impl<S: Session> Drop for TlsStream<S> {
    /// Sends close_notify if the socket takes it at once: OpenSSL reports a close without it as an error.
    fn drop(&mut self) {
        let _ = Pin::new(self).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }
}

// === impl ReadAhead ===

impl ReadAhead {
    pub(super) fn new(socket: Box<dyn Stream>, hello: ClientHello) -> Self {
        Self {
            socket,
            is_allowed: true,
            is_bulk: false,
            buffer: hello.received,
            taken: 0,
            read_error: None,
            output: RecordBuffer::default(),
            separate_records: 0,
            record_bytes_max: hello.record_bytes_max,
        }
    }

    /// Appends records for `plain` to the output, and returns the number of bytes that they cover.
    fn encrypt(
        &mut self,
        connection: &mut ServerConnection,
        plain: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        self.separate_records = self.separate_records.saturating_add(1);

        // rustls takes nothing while earlier writes fill its own buffer.
        loop {
            let count = connection.writer().write_vectored(plain)?;
            let has_output = connection.wants_write();
            while connection.wants_write() {
                connection.write_tls(&mut self.output.bytes)?;
            }

            if count > 0 {
                return Ok(count);
            }
            if !has_output {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.output.poll_send(&mut *self.socket, context)
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        output: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.buffer.is_empty() {
            if !std::mem::take(&mut self.is_bulk) || !self.is_allowed {
                ready!(Pin::new(&mut self.socket).poll_read(context, output))?;
                self.is_bulk = output.remaining() == 0;
                return Poll::Ready(Ok(()));
            }
            let mut buffer = Vec::with_capacity(READ_AHEAD_BYTES);
            let count = ready!(pin!(self.socket.read_buf(&mut buffer)).poll(context))?;
            self.buffer = buffer;
            self.is_bulk = count >= READ_AHEAD_BYTES;
        }
        let rest = &self.buffer[self.taken..];
        let count = rest.len().min(output.remaining());
        output.put_slice(&rest[..count]);
        self.taken += count;
        if self.taken == self.buffer.len() {
            (self.buffer, self.taken) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
