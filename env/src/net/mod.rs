//! The network interface for listening and connecting, and the implementation on TCP.

mod pacer;
mod pass_period;
mod pass_schedule;
mod socket;
mod tcp;

use std::{
    io,
    net::SocketAddr,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};

use tokio::io::{AsyncRead, AsyncWrite};

use self::socket::Socket;
pub use self::{pacer::Pacer, tcp::TcpControl};
use crate::{BoxFuture, Env, FilePosition};

/// The maximum number of connections that wait in the kernel to be accepted.
const BACKLOG_CONNECTIONS: u32 = 4096;

/// A connected byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {
    /// Returns a handle that sends file data into this stream, or `None` unless the stream is a
    /// plain socket.
    fn file_sender(&self) -> Option<FileSender> {
        None
    }

    /// Lets `pacer` delay reads for as long as data arrives rarely. Only an accepted socket
    /// supports pacing, and one task must poll both directions.
    fn pace(&mut self, _pacer: &Pacer) {}

    /// Returns whether the kernel holds received bytes of an accepted socket. A read is pending
    /// until the runtime has noticed those bytes.
    fn has_unread(&self) -> bool {
        false
    }

    /// Returns the accepted TCP socket below this stream, if there is one.
    fn tcp(&self) -> Option<TcpControl<'_>> {
        None
    }
}

/// Sends file data into a [`Stream`] without copying, in order with the stream's other writes. The
/// socket stays open for as long as this handle exists.
#[derive(Debug)]
pub struct FileSender(OwnedFd);

/// A bound address that accepts streams.
pub trait Listener: Send + Sync {
    /// Accepts the next stream, and returns the peer's address too. May be called again after an
    /// error.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>>;
    /// Returns the bound address, with the real port if port 0 was requested.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// The network.
pub trait Net: Send + Sync {
    /// Binds and listens.
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;
    /// Like [`Self::listen`], but `[::]` accepts no IPv4 clients. The default implementation suits
    /// a network without dual-stack sockets.
    fn listen_ipv6_only(
        &self,
        address: SocketAddr,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.listen(address)
    }
    /// Opens a connection to `address`.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;
    /// Resolves `host:port` to addresses, in the order in which to try the addresses.
    ///
    /// The default implementation, for the simulation, accepts only IP addresses.
    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        let parsed = address.parse().map_err(io::Error::other);
        Box::pin(async { Ok(vec![parsed?]) })
    }
    /// Starts a pacer whose passes are `period` apart. Returns `None` if this network needs no
    /// pacer.
    fn pacer(&self, _env: &Env, _period: Duration) -> io::Result<Option<Pacer>> {
        Ok(None)
    }
}

/// The operating system's TCP, on tokio.
#[derive(Debug, Default)]
pub struct RealNet;

struct TcpListener(tokio::net::TcpListener);

// === impl Stream ===

impl Stream for tokio::net::TcpStream {
    fn file_sender(&self) -> Option<FileSender> {
        self.as_fd().try_clone_to_owned().ok().map(FileSender)
    }
}

/// Tests use in-memory pipes as streams.
impl Stream for tokio::io::DuplexStream {}

// === impl FileSender ===

impl FileSender {
    /// The minimum size that is worth the system calls. Fewer bytes are cheaper to copy.
    pub const WORTH_BYTES: usize = 32 << 10;

    /// Sends up to `len` bytes, and returns 0 at the end of the file. The bytes must be in the page
    /// cache, or the task waits for the disk. The peer receives the file's content at the time of
    /// transmission, which may be after this call has returned.
    ///
    /// # Errors
    /// `WouldBlock` if the socket's buffer is full, or any error that keeps the file from being
    /// sent.
    pub fn send(&self, from: &FilePosition, len: usize) -> io::Result<usize> {
        let file = from.file.upgrade().ok_or(io::ErrorKind::NotFound)?;
        file.send_to(self.0.as_fd(), from.offset, len)
    }

    /// Corks or uncorks the socket, as a hint. A corked socket sends only full packets, so the peer
    /// is not woken for a header alone.
    pub fn set_corked(&self, is_corked: bool) {
        let _ = rustix::net::sockopt::set_tcp_cork(&self.0, is_corked);
    }
}

// === impl RealNet ===

impl RealNet {
    fn bind(address: SocketAddr, is_ipv6_only: bool) -> io::Result<Box<dyn Listener>> {
        let socket = if address.is_ipv4() {
            tokio::net::TcpSocket::new_v4()?
        } else {
            tokio::net::TcpSocket::new_v6()?
        };
        if is_ipv6_only {
            rustix::net::sockopt::set_ipv6_v6only(&socket, true)?;
        }
        // A restarted broker must get its port back while old connections linger.
        socket.set_reuseaddr(true)?;
        // Responses are small and latency-bound, and the broker batches writes itself.
        socket.set_nodelay(true)?;
        socket.bind(address)?;
        Ok(Box::new(TcpListener(socket.listen(BACKLOG_CONNECTIONS)?)))
    }
}

impl Net for RealNet {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move { Self::bind(address, false) })
    }

    fn listen_ipv6_only(
        &self,
        address: SocketAddr,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move { Self::bind(address, true) })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = tokio::net::TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move { Ok(tokio::net::lookup_host(address).await?.collect()) })
    }

    fn pacer(&self, env: &Env, period: Duration) -> io::Result<Option<Pacer>> {
        Pacer::start(env, period).map(Some)
    }
}

// === impl TcpListener ===

impl Listener for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>> {
        Box::pin(async move {
            let (stream, peer) = self.0.accept().await?;
            // On Linux the socket inherits the option from the listener, which saves a system call.
            if !cfg!(target_os = "linux") {
                stream.set_nodelay(true)?;
            }
            Ok((Box::new(Socket::new(stream)) as Box<dyn Stream>, peer))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}
