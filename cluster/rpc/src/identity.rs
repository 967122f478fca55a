//! The addresses and identities of nodes, and the cluster's secret.

use std::{fmt, net::SocketAddr, sync::Arc};

use mainstem_record::BrokerId;
use uuid::Uuid;

use crate::PeersError;

/// The longest address: the longest DNS name (RFC 1035, 2.3.4), a colon and a port.
pub const ADDRESS_BYTES_MAX: usize = 255 + 1 + 5;
/// The longest cluster id.
pub const CLUSTER_ID_BYTES_MAX: usize = 64;
/// The shortest secret. An attacker who records one handshake can try secrets against the recording
/// offline.
pub const SECRET_BYTES_MIN: usize = 16;
/// The longest secret.
pub const SECRET_BYTES_MAX: usize = 1024;

/// The `host:port` at which a node listens for peers. The host is a name or an IP address (IPv6 in
/// brackets), and is resolved for each new connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PeerAddress(Arc<str>);

/// The other end of a connection, as authenticated by the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    pub node: BrokerId,
    /// The id of the peer's data directory. The same node id with another directory is a different
    /// node.
    pub directory_id: Uuid,
    /// The peer's cluster id; empty while the peer does not know it.
    pub cluster_id: String,
    /// The remote address of the socket.
    pub address: SocketAddr,
}

/// The secret that all nodes of a cluster share, of [`SECRET_BYTES_MIN`] to [`SECRET_BYTES_MAX`]
/// bytes. `Debug` never shows the bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    bytes: Arc<[u8]>,
    /// Another secret that a dialler may prove instead, while the cluster changes its secret.
    second: Option<Arc<[u8]>>,
}

// === impl PeerAddress ===

impl PeerAddress {
    /// Parses `host:port`.
    ///
    /// # Errors
    /// The text has another form, or is longer than [`ADDRESS_BYTES_MAX`].
    pub fn parse(text: &str) -> Result<Self, PeersError> {
        let wrong = || PeersError::Address {
            text: text.chars().take(ADDRESS_BYTES_MAX).collect(),
        };
        let (host, port) = text.rsplit_once(':').ok_or_else(wrong)?;
        let port: u16 = port.parse().map_err(|_| wrong())?;
        let inner = host
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let is_host = match inner {
            Some(v6) => v6.parse::<std::net::Ipv6Addr>().is_ok(),
            None => {
                !host.is_empty()
                    && host
                        .bytes()
                        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
            }
        };
        if text.len() > ADDRESS_BYTES_MAX || !is_host || port == 0 {
            return Err(wrong());
        }
        Ok(Self(text.into()))
    }

    /// Returns the address as `host:port`.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<SocketAddr> for PeerAddress {
    fn from(address: SocketAddr) -> Self {
        Self(address.to_string().into())
    }
}

// === impl PeerIdentity ===

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "node {} (directory {}) at {}",
            self.node, self.directory_id, self.address
        )
    }
}

// === impl Secret ===

impl Secret {
    /// Creates a secret from its bytes.
    ///
    /// # Errors
    /// The secret is too short or too long.
    pub fn new(bytes: &[u8]) -> Result<Self, PeersError> {
        if !(SECRET_BYTES_MIN..=SECRET_BYTES_MAX).contains(&bytes.len()) {
            return Err(PeersError::SecretLength { bytes: bytes.len() });
        }
        Ok(Self {
            bytes: bytes.into(),
            second: None,
        })
    }

    /// Adds a second secret, which this node accepts from diallers and never dials with.
    ///
    /// # Errors
    /// The second secret is too short or too long.
    pub fn with_second(self, second: &[u8]) -> Result<Self, PeersError> {
        Ok(Self {
            second: Some(Self::new(second)?.bytes),
            ..self
        })
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the second secret as a secret of its own.
    pub(crate) fn second(&self) -> Option<Self> {
        Some(Self {
            bytes: self.second.clone()?,
            second: None,
        })
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}
