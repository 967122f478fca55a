//! The socket of an accepted connection.

use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use mainstem_env::{Stream, TcpControl};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{handshakes::HandshakeGate, listening::ListenerShared};

/// The first byte of a TLS connection: the type of a handshake record.
const TLS_HANDSHAKE: u8 = 22;
/// The bytes that are read and discarded after a first read of the wrong protocol.
const DISCARDED_BYTES_MAX: usize = 4 << 10;

/// A socket that counts the bytes read and written.
///
/// The first read also detects a client that uses TLS on a plain listener, or plain text on a TLS
/// listener. Such a client is logged, and its stream ends there.
pub(crate) struct Counted {
    inner: Box<dyn Stream>,
    listener: Arc<ListenerShared>,
    peer: SocketAddr,
    state: FirstReadState,
    /// The gate through which a TLS handshake reads. `None` after the handshake.
    gate: Option<HandshakeGate>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstReadState {
    Unread,
    Open,
    Mismatched,
}

// === impl Counted ===

impl Counted {
    pub(crate) fn new(
        inner: Box<dyn Stream>,
        listener: Arc<ListenerShared>,
        peer: SocketAddr,
        gate: Option<HandshakeGate>,
    ) -> Self {
        Self {
            inner,
            listener,
            peer,
            state: FirstReadState::Unread,
            gate,
        }
    }

    fn check_first(&self, bytes: &[u8]) -> FirstReadState {
        let (reason, why) = match (self.listener.has_tls(), bytes) {
            (true, [TLS_HANDSHAKE, ..]) => return FirstReadState::Open,
            (true, _) => ("plaintext_on_tls", "plain text on a TLS listener"),
            // This is a TLS record of version 3.x with a ClientHello. No MQTT or HTTP client begins
            // like this, and for Kafka it would be a first request of 369 MB.
            (false, [TLS_HANDSHAKE, 3, 0..=4, ..]) if matches!(bytes.get(5), None | Some(1)) => {
                ("tls_on_plaintext", "TLS on a plain text listener")
            }
            (false, _) => return FirstReadState::Open,
        };
        self.listener.reject(self.peer, reason, why);
        FirstReadState::Mismatched
    }

    fn poll_socket(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.state == FirstReadState::Mismatched {
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.inner).poll_read(context, buffer));
        let count = buffer.filled().len().saturating_sub(before);
        self.listener.metrics.received.inc_by(count as u64);
        if self.state == FirstReadState::Unread && count > 0 {
            self.state = self.check_first(&buffer.filled()[before..]);
            if self.state == FirstReadState::Mismatched {
                buffer.set_filled(before);
                // The rest is discarded, because closing with unread bytes would reset the peer.
                let mut rest = [std::mem::MaybeUninit::uninit(); DISCARDED_BYTES_MAX];
                let _ =
                    Pin::new(&mut self.inner).poll_read(context, &mut ReadBuf::uninit(&mut rest));
            }
        }
        Poll::Ready(result)
    }

    fn count_sent(&self, result: io::Result<usize>) -> Poll<io::Result<usize>> {
        if let Ok(count) = result {
            self.listener.metrics.sent.inc_by(count as u64);
            if let Some(gate) = &self.gate {
                gate.note_sent();
            }
        }
        Poll::Ready(result)
    }
}

impl Stream for Counted {
    fn has_unread(&self) -> bool {
        self.inner.has_unread()
    }

    fn tcp(&self) -> Option<TcpControl<'_>> {
        self.inner.tcp()
    }
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(gate) = self.gate.take().filter(|gate| !gate.is_spent()) else {
            return self.poll_socket(context, buffer);
        };
        let read = gate.poll_read(|buffer| self.poll_socket(context, buffer), buffer);
        self.gate = Some(gate);
        read
    }
}

impl AsyncWrite for Counted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.inner).poll_write(context, bytes));
        self.count_sent(result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.inner).poll_write_vectored(context, slices));
        self.count_sent(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
