//! The options of an accepted TCP socket that matter on a slow line.

use std::os::fd::{AsFd, BorrowedFd};

use rustix::event::{PollFd, PollFlags, Timespec};
use socket2::SockRef;

/// The largest figure that [`TcpControl::unsent_bytes`] reports.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// The TCP socket below a [`Stream`](super::Stream). The options are hints, so their errors are
/// ignored: the next read or write reports a broken socket.
#[derive(Debug, Clone, Copy)]
pub struct TcpControl<'a>(BorrowedFd<'a>);

impl<'a> TcpControl<'a> {
    pub(super) fn new(socket: &'a impl AsFd) -> Self {
        Self(socket.as_fd())
    }

    /// Makes the kernel probe an idle peer, with the system's timers.
    pub fn keep_alive(self) {
        let _ = rustix::net::sockopt::set_socket_keepalive(self.0, true);
    }

    /// Makes the kernel acknowledge the received bytes now, and later ones at once until a response
    /// is written.
    pub fn acknowledge_now(self) {
        let _ = rustix::net::sockopt::set_tcp_quickack(self.0, true);
    }

    /// Makes writes wait while the kernel holds `bytes_max` that it has not sent. Bytes in flight
    /// do not count, so a fast line stays full. `None` restores the system's limit.
    pub fn limit_unsent(self, bytes_max: Option<u32>) {
        let _ = SockRef::from(&self.0).set_tcp_notsent_lowat(bytes_max.unwrap_or(0));
    }

    /// Returns the bytes that the kernel has not sent, up to 128 KiB. A full send buffer also gives
    /// that maximum. This takes some dozens of system calls.
    ///
    /// The ioctl for this figure would need `unsafe`. But a socket is writable exactly while its
    /// unsent bytes are below half of its limit, so a binary search over the limit finds them.
    pub fn unsent_bytes(self) -> u32 {
        let limit = SockRef::from(&self.0).tcp_notsent_lowat().ok();
        let (mut low, mut high) = (0, UNSENT_BYTES_MAX);
        while low < high {
            let middle = low.midpoint(high);
            self.limit_unsent(Some(2 * middle + 1));
            if self.is_writable() {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        self.limit_unsent(limit);
        low
    }

    fn is_writable(self) -> bool {
        let mut polled = [PollFd::new(&self.0, PollFlags::OUT)];
        rustix::event::poll(&mut polled, Some(&Timespec::default())) == Ok(1)
    }
}
