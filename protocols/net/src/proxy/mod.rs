//! HAProxy's PROXY protocol, versions 1 and 2, in which a header before the client's first byte
//! gives the client's address.

mod header;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::io::{AsyncRead, AsyncReadExt};

pub(crate) use self::header::HeaderError;
use self::header::Parsed;

/// The settings with which a listener behind a proxy learns its clients' addresses. Cheap to clone.
#[derive(Clone)]
pub struct ProxyProtocol {
    pub(crate) timeout: Duration,
    is_trusted: Arc<dyn Fn(IpAddr) -> bool + Send + Sync>,
}

// === impl ProxyProtocol ===

impl ProxyProtocol {
    /// Creates the settings. Only addresses for which `is_trusted` holds may connect, and they must
    /// send a header within `timeout`.
    pub fn new(
        timeout: Duration,
        is_trusted: impl Fn(IpAddr) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            timeout,
            is_trusted: Arc::new(is_trusted),
        }
    }

    pub(crate) fn trusts(&self, address: IpAddr) -> bool {
        (self.is_trusted)(address)
    }
}

impl fmt::Debug for ProxyProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxyProtocol")
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// Reads a header and no byte beyond it, so that the stream needs no buffer afterwards. Returns the
/// source address; `None` if the proxy names none, as in a health check.
pub(crate) async fn read_header<S: AsyncRead + Unpin + ?Sized>(
    stream: &mut S,
) -> Result<Option<SocketAddr>, HeaderError> {
    let mut bytes = Vec::new();
    loop {
        let missing = match header::parse(&bytes)? {
            Parsed::Complete(source) => return Ok(source),
            Parsed::Missing(count) => count,
        };
        let filled = bytes.len();
        bytes.resize(filled + missing, 0);
        match stream.read(&mut bytes[filled..]).await {
            Ok(0) | Err(_) if filled == 0 => return Err(HeaderError::Closed),
            Ok(0) | Err(_) => return Err(HeaderError::Truncated),
            Ok(count) => bytes.truncate(filled + count),
        }
    }
}
