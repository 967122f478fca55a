//! Listening and connecting.

mod pacer;
mod socket;

use std::{
    io,
    net::SocketAddr,
    os::fd::{AsFd, OwnedFd},
    time::Duration,
};

use tokio::io::{AsyncRead, AsyncWrite};

pub use self::pacer::Pacer;
use self::socket::Socket;
use crate::{BoxFuture, Env, FilePosition};

/// How many connections wait in the kernel until we accept them.
const BACKLOG_CONNECTIONS: u32 = 4096;

/// A connected byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {
    /// A second way into it, for bytes of files; `None` unless it is a plain socket.
    fn file_sender(&self) -> Option<FileSender> {
        None
    }

    /// Lets `pacer` delay reads for as long as data comes seldom. Only an accepted socket heeds it, and one task
    /// must poll both of its directions.
    fn pace(&mut self, _pacer: &Pacer) {}
}

/// Sends bytes of files into a [`Stream`] without copying them, in order with what is written to that. The
/// socket is open for as long as this is there.
#[derive(Debug)]
pub struct FileSender(OwnedFd);

/// A bound address that accepts streams.
pub trait Listener: Send + Sync {
    /// The next stream and its peer. May be called again after an error.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Stream>, SocketAddr)>>;
    /// The bound address; tells the port where 0 was asked for.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// The network.
pub trait Net: Send + Sync {
    /// Binds and listens.
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;
    /// As [`Self::listen`], but `[::]` accepts no IPv4 clients. The default suits a network where it never does.
    fn listen_ipv6_only(
        &self,
        address: SocketAddr,
    ) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.listen(address)
    }
    /// Connects.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>>;
    /// The addresses that `host:port` stands for, in the order in which they should be tried.
    ///
    /// Where there are no names (simulation) only IP addresses have any.
    fn resolve<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        let parsed = address.parse().map_err(io::Error::other);
        Box::pin(async { Ok(vec![parsed?]) })
    }
    /// Starts a pacer whose passes are `period` apart; `None` if this network has no use for one.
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

/// The pipes of tests.
impl Stream for tokio::io::DuplexStream {}

// === impl FileSender ===

impl FileSender {
    /// Fewer bytes are not worth the system calls: they are cheaper to copy.
    pub const WORTH_BYTES: usize = 32 << 10;

    /// Sends up to `len` bytes; 0 at the end of the file. They must be in the page cache, or the task waits for
    /// the disk. What arrives is what the file holds when they leave the machine, which may be after this has returned.
    ///
    /// # Errors
    /// `WouldBlock` if the socket has no room; whatever keeps the file from being sent.
    pub fn send(&self, from: &FilePosition, len: usize) -> io::Result<usize> {
        let file = from.file.upgrade().ok_or(io::ErrorKind::NotFound)?;
        file.send_to(self.0.as_fd(), from.offset, len)
    }

    /// While it is corked only full packets leave, and nobody is woken for a header alone. A hint.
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
        // Answers are small and latency-bound; we batch them ourselves.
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
            // On Linux it is inherited from the listener, which saves a system call.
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
