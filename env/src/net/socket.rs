//! An accepted socket, which moves between the runtime and a [`Pacer`] as the client's packet rate
//! changes.

use std::{
    io::{self, IoSlice, Write},
    net::{Shutdown, TcpStream},
    pin::Pin,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use rustix::net::RecvFlags;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    FileSender, Stream, TcpControl,
    pacer::{Pacer, PacerRegistration, Readiness},
};

/// The minimum pause between the packets of a quiet client. Such a client loses little throughput
/// by waiting for a pass.
const PAUSE: Duration = Duration::from_millis(100);
/// The number of consecutive pauses after which a socket is paced, so that exchanges of a few
/// packets do not move the socket each time.
const PAUSES_MIN: u8 = 2;
/// The size of the stack buffer for reads of a paced socket. Safe code cannot read into the
/// caller's uninitialised memory.
const READ_BYTES_MAX: usize = 16 << 10;

/// An accepted socket. One task must poll both directions.
pub(super) struct Socket {
    state: SocketMode,
    /// `None` if the socket is never paced.
    pacer: Option<Pacer>,
    read_at: Option<Instant>,
    pauses: u8,
}

enum SocketMode {
    Prompt(tokio::net::TcpStream),
    Paced(TcpStream, PacerRegistration),
    /// The socket could not be registered with the runtime again.
    Lost,
}

// === impl Socket ===

impl Socket {
    pub(super) fn new(stream: tokio::net::TcpStream) -> Self {
        Self {
            state: SocketMode::Prompt(stream),
            pacer: None,
            read_at: None,
            pauses: 0,
        }
    }

    /// Records a read that has drained the socket, and changes the queue if the client's rate has
    /// changed.
    fn note_arrival(&mut self, context: &Context<'_>) {
        if self.pacer.is_none() {
            return;
        }
        #[expect(clippy::disallowed_methods, reason = "this is the injected network")]
        let now = Instant::now();
        self.pauses = match self.read_at.replace(now) {
            Some(last) if now - last >= PAUSE => self.pauses.saturating_add(1),
            _ => 0,
        };

        // A node without passes moves quiet sockets too, because `Pacer::catch_up` sees only those.
        let should_be_paced = self.pauses >= PAUSES_MIN;
        if should_be_paced != matches!(self.state, SocketMode::Paced(..)) {
            self.change_queue(context);
        }
    }

    #[cold]
    fn change_queue(&mut self, context: &Context<'_>) {
        let prompt = |stream| tokio::net::TcpStream::from_std(stream).map(SocketMode::Prompt);
        let changed = match (
            std::mem::replace(&mut self.state, SocketMode::Lost),
            &self.pacer,
        ) {
            (SocketMode::Prompt(stream), Some(pacer)) => {
                stream
                    .into_std()
                    .and_then(|stream| match pacer.register(&stream) {
                        Ok(registration) => Ok(SocketMode::Paced(stream, registration)),
                        Err(_) => prompt(stream),
                    })
            }
            (SocketMode::Paced(stream, registration), _) => {
                registration.remove(&stream).and_then(|()| prompt(stream))
            }
            (state, _) => Ok(state),
        };
        self.state = changed.unwrap_or(SocketMode::Lost);
        // The task may still wait for the other direction in the former queue.
        context.waker().wake_by_ref();
    }

    /// Writes to a paced socket. If the write would block, the socket returns to the runtime,
    /// because only the runtime can wait for buffer space.
    fn write_paced(
        &mut self,
        context: &Context<'_>,
        write: impl FnOnce(&TcpStream) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        let SocketMode::Paced(stream, _) = &self.state else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        match write(stream) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.pauses = 0;
                self.change_queue(context);
                Poll::Pending
            }
            written => Poll::Ready(written),
        }
    }
}

fn read_paced(
    stream: &TcpStream,
    registration: &PacerRegistration,
    context: &mut Context<'_>,
    buffer: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let budget = ready!(tokio::task::coop::poll_proceed(context));
    loop {
        let readiness = ready!(registration.poll_take(context));
        let mut scratch = [std::mem::MaybeUninit::uninit(); READ_BYTES_MAX];
        let room = buffer.remaining().min(READ_BYTES_MAX);
        let read = match rustix::net::recv(stream, &mut scratch[..room], RecvFlags::empty()) {
            Err(rustix::io::Errno::AGAIN) => continue,
            read => read.map(|((bytes, _), _)| bytes),
        };
        let is_all = read
            .as_ref()
            .is_ok_and(|bytes| (1..room).contains(&bytes.len()));
        if !is_all || readiness == Readiness::Closed {
            registration.give_back(readiness);
        }
        budget.made_progress();
        buffer.put_slice(read?);
        return Poll::Ready(Ok(()));
    }
}

impl Stream for Socket {
    fn file_sender(&self) -> Option<FileSender> {
        match (&self.state, &self.pacer) {
            (SocketMode::Prompt(stream), None) => stream.file_sender(),
            _ => None,
        }
    }

    fn pace(&mut self, pacer: &Pacer) {
        self.pacer = Some(pacer.clone());
    }

    fn has_unread(&self) -> bool {
        let unread = match &self.state {
            SocketMode::Prompt(stream) => rustix::io::ioctl_fionread(stream),
            SocketMode::Paced(stream, _) => rustix::io::ioctl_fionread(stream),
            SocketMode::Lost => return false,
        };
        unread.is_ok_and(|bytes| bytes > 0)
    }

    fn tcp(&self) -> Option<TcpControl<'_>> {
        match &self.state {
            SocketMode::Prompt(stream) => Some(TcpControl::new(stream)),
            SocketMode::Paced(stream, _) => Some(TcpControl::new(stream)),
            SocketMode::Lost => None,
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(match &mut self.state {
            SocketMode::Prompt(stream) => Pin::new(stream).poll_read(context, buffer),
            SocketMode::Paced(stream, at) => read_paced(stream, at, context, buffer),
            SocketMode::Lost => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        })?;
        // A new queue notices buffered bytes only later, so the queue is changed only after a read
        // that has drained the socket.
        if (1..room.min(READ_BYTES_MAX)).contains(&(room - buffer.remaining())) {
            self.note_arrival(context);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.state {
            SocketMode::Prompt(stream) => Pin::new(stream).poll_write(context, bytes),
            _ => self.write_paced(context, |mut stream| stream.write(bytes)),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.state {
            SocketMode::Prompt(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            _ => self.write_paced(context, |mut stream| stream.write_vectored(slices)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            SocketMode::Prompt(stream) => Pin::new(stream).poll_shutdown(context),
            SocketMode::Paced(stream, _) => Poll::Ready(stream.shutdown(Shutdown::Write)),
            SocketMode::Lost => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests;
