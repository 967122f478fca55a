//! Reports the node's state to systemd with the protocol of `sd_notify(3)`. Without
//! `NOTIFY_SOCKET`, nothing is sent.
//!
//! A node that [replaces its process](crate::restart) keeps the process id and the variable, and
//! stays active for systemd. The node must therefore never send `STOPPING=1`, after which systemd
//! would kill the new process.

use std::{
    ffi::OsStr,
    io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::{
            ffi::OsStrExt as _,
            net::{SocketAddr, UnixDatagram},
        },
    },
    time::Duration,
};

const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
/// The longest wait for room in the socket's queue.
const SEND_WAIT_MAX: Duration = Duration::from_secs(5);

/// Reports that the node accepts clients, so that dependent units may start.
pub(crate) fn ready() {
    notify("READY=1\nSTATUS=running");
}

/// Sets the line that `systemctl status` shows.
pub(crate) fn status(line: &str) {
    notify(&format!("STATUS={line}"));
}

fn notify(message: &str) {
    let Some(name) = std::env::var_os(SOCKET_VARIABLE).filter(|name| !name.is_empty()) else {
        return;
    };
    if let Err(error) = send(&name, message) {
        tracing::warn!(%error, socket = ?name, "failed to notify systemd");
    }
}

fn send(name: &OsStr, message: &str) -> io::Result<()> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_WAIT_MAX))?;
    socket.send_to_addr(message.as_bytes(), &address)?;
    Ok(())
}
