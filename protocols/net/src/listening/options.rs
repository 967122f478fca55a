//! The settings of a listener.

use std::net::SocketAddr;

use crate::{IpLimit, PendingLimit, ProxyProtocol, TlsAcceptor};

/// The settings of a listener.
#[derive(Debug, Clone)]
pub struct ListenerOptions {
    /// The name in metrics and logs: `kafka`, `mqtt`, `mqtt-ws`, `mqtt-tls`, `mqtt-wss`, `mqtt.NAME` or
    /// `admin`.
    pub name: &'static str,
    /// The address to bind. Port 0 chooses a free port.
    pub address: SocketAddr,
    /// Whether an IPv6 address accepts no IPv4 clients. Otherwise the operating system decides.
    pub is_ipv6_only: bool,
    /// The maximum number of connections. With a `pending_limit`, a further connection replaces the
    /// oldest one that has not logged in. Otherwise it is closed at once.
    pub connections_max: usize,
    /// The PROXY protocol settings. `None` if clients connect directly.
    pub proxy: Option<ProxyProtocol>,
    /// The TLS settings. `None` means plain text.
    pub tls: Option<TlsAcceptor>,
    /// The limit on connections that have not logged in.
    pub pending_limit: Option<PendingLimit>,
    /// The limit on connections from one address.
    pub ip_limit: Option<IpLimit>,
}

impl ListenerOptions {
    /// Creates options for a plain text listener with no limit but `connections_max`.
    pub fn new(name: &'static str, address: SocketAddr, connections_max: usize) -> Self {
        Self {
            name,
            address,
            is_ipv6_only: false,
            connections_max,
            proxy: None,
            tls: None,
            pending_limit: None,
            ip_limit: None,
        }
    }
}
