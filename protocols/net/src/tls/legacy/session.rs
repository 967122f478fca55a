//! Runs OpenSSL on an asynchronous socket. An idle session holds no buffer.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io::{self, IoSlice, Read, Write},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use mainstem_env::Stream;
use openssl::{
    error::ErrorStack,
    ssl::{self, ErrorCode, Ssl, SslRef, SslStream, SslVersion},
    x509::X509VerifyResult,
};
use rustls::{CertificateError, OtherError};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::tls::{
    client_hello::ClientHello,
    records::{self, RecordBuffer, RecordWriter, WRITE_BYTES_MAX},
};

/// The plain text of the largest record.
const RECORD_BYTES: usize = 16 << 10;
/// The maximum output that may wait for the socket. Only a client that provokes alerts and does not
/// read them reaches this limit.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The plain text of a connection. Writes may stay buffered until a flush.
pub(in crate::tls) struct Session {
    stream: SslStream<Wire>,
    record_bytes_max: Option<u16>,
    is_closing: bool,
}

/// The socket as OpenSSL sees it. Writes are only collected, so OpenSSL never has to repeat one.
struct Wire {
    socket: Box<dyn Stream>,
    /// The bytes that were read before OpenSSL took over the socket.
    ahead: VecDeque<u8>,
    /// The waker of the reading task.
    waker: Waker,
    output: RecordBuffer,
}

/// Clears the thread's error queue. OpenSSL derives a call's result from that queue, which may hold
/// errors of other calls.
fn clear_errors() {
    drop(ErrorStack::get());
}

/// Maps a verification result of `x509_vfy.h` to the error of rustls, so that both providers report
/// alike.
fn certificate_error(result: X509VerifyResult) -> CertificateError {
    match result.as_raw() {
        // The result "unspecified" means that our callback has rejected a chain that OpenSSL
        // accepts.
        1 => CertificateError::Revoked,
        2 | 18..=21 => CertificateError::UnknownIssuer,
        9 => CertificateError::NotValidYet,
        10 => CertificateError::Expired,
        _ => CertificateError::Other(OtherError(Arc::new(result))),
    }
}

// === impl Session ===

impl Session {
    /// Does the side of the handshake that `ssl` is set to. On the client's side, `hello` is empty.
    ///
    /// # Errors
    /// `InvalidData` with the TLS error, or the stream has ended.
    pub(in crate::tls) async fn handshake(
        ssl: Ssl,
        socket: Box<dyn Stream>,
        hello: ClientHello,
    ) -> io::Result<Self> {
        let wire = Wire {
            socket,
            ahead: hello.received.into(),
            waker: Waker::noop().clone(),
            output: RecordBuffer::default(),
        };
        let mut session = Self {
            stream: SslStream::new(ssl, wire)?,
            record_bytes_max: hello.record_bytes_max,
            is_closing: false,
        };
        poll_fn(|context| session.poll_handshake(context)).await?;
        Ok(session)
    }

    pub(super) fn ssl(&self) -> &SslRef {
        self.stream.ssl()
    }

    /// Whether the server has sent session tickets after a TLS 1.3 handshake.
    pub(in crate::tls) fn has_tls13_tickets(&self) -> bool {
        self.ssl().version2() == Some(SslVersion::TLS1_3) && self.ssl().num_tickets() > 0
    }

    fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.get_mut().waker.clone_from(context.waker());
        clear_errors();
        let step = self.stream.do_handshake();
        // After a failed step, this sends the alert.
        let sent = self.stream.get_mut().poll_send(context);
        match step {
            Ok(()) => sent,
            Err(error) if error.code() == ErrorCode::WANT_READ => {
                if error.io_error().is_none() {
                    // OpenSSL has paused without polling the socket, so the socket will not wake
                    // this task.
                    context.waker().wake_by_ref();
                }
                ready!(sent)?;
                Poll::Pending
            }
            Err(error) => Poll::Ready(Err(self.failure(error))),
        }
    }

    fn failure(&self, error: ssl::Error) -> io::Error {
        let verdict = self.ssl().verify_result();
        if verdict != X509VerifyResult::OK {
            let error = rustls::Error::from(certificate_error(verdict));
            return io::Error::new(io::ErrorKind::InvalidData, error);
        }
        let first = error.ssl_error().and_then(|stack| stack.errors().first());
        match first.map(|first| first.reason().unwrap_or("unknown error")) {
            Some(reason) if !reason.starts_with("unexpected eof") => {
                io::Error::new(io::ErrorKind::InvalidData, reason)
            }
            _ => error
                .into_io_error()
                .unwrap_or_else(|_| io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

impl crate::tls::stream::Session for Session {
    fn socket(&self) -> &dyn Stream {
        &*self.stream.get_ref().socket
    }
}

impl RecordWriter for Session {
    fn encrypt(&mut self, plain: &[IoSlice<'_>]) -> io::Result<usize> {
        clear_errors();
        if let [only] = plain {
            return self.stream.write(&only[..only.len().min(WRITE_BYTES_MAX)]);
        }

        // The slices are joined so that they share TLS records.
        self.stream.write(&records::join(plain))
    }

    fn record_bytes_max(&self) -> Option<u16> {
        self.record_bytes_max
    }

    fn buffer_and_socket(&mut self) -> (&mut RecordBuffer, &mut dyn Stream) {
        let wire = self.stream.get_mut();
        (&mut wire.output, &mut *wire.socket)
    }
}

impl AsyncRead for Session {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let wire = self.stream.get_mut();
        wire.waker.clone_from(context.waker());
        let is_writer_idle = wire.output.bytes.is_empty();
        clear_errors();
        let room = buffer.remaining().min(RECORD_BYTES);
        let read = self.stream.read(buffer.initialize_unfilled_to(room));
        if is_writer_idle {
            // A read can only produce an alert. Bytes that the socket does not accept go out with
            // the next write.
            let _ = self.stream.get_mut().poll_send(context);
        }
        match read {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            read => Poll::Ready(read.map(|count| buffer.advance(count))),
        }
    }
}

impl AsyncWrite for Session {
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
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        records::poll_write(self.get_mut(), context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let wire = self.stream.get_mut();
        ready!(wire.poll_send(context))?;
        Pin::new(&mut wire.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A second call would wait for the client's close_notify.
        if !std::mem::replace(&mut self.is_closing, true) {
            let _ = self.stream.shutdown();
        }
        let wire = self.stream.get_mut();
        ready!(wire.poll_send(context))?;
        Pin::new(&mut wire.socket).poll_shutdown(context)
    }
}

// === impl Wire ===

impl Wire {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.output.poll_send(&mut *self.socket, context)
    }
}

impl Read for Wire {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if !self.ahead.is_empty() {
            let count = self.ahead.read(bytes)?;
            if self.ahead.is_empty() {
                self.ahead = VecDeque::new();
            }
            return Ok(count);
        }

        let mut buffer = ReadBuf::new(bytes);
        let mut context = Context::from_waker(&self.waker);
        match Pin::new(&mut self.socket).poll_read(&mut context, &mut buffer) {
            Poll::Ready(Ok(())) => Ok(buffer.filled().len()),
            // The crate would take this kind as a reason to try again.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::NotConnected => Ok(0),
            Poll::Ready(Err(error)) => Err(error),
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

impl Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.output.bytes.len() > OUTPUT_BYTES_MAX {
            return Err(io::Error::other("the client does not read"));
        }
        self.output.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
