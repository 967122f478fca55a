//! HAProxy's PROXY protocol, versions 1 and 2, in which a header before the client's first byte
//! gives the client's address. Version 2 can also report the client's certificate.

mod certificate;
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
use self::{certificate::CertificateError, header::Parsed};

/// The settings with which a listener behind a proxy learns its clients' addresses. Cheap to clone.
#[derive(Clone)]
pub struct ProxyProtocol {
    pub(crate) timeout: Duration,
    is_trusted: Arc<dyn Fn(IpAddr) -> bool + Send + Sync>,
    /// Whether the certificate in the header names the connection's user.
    pub(crate) has_identity: bool,
}

/// A complete header.
#[derive(Debug)]
pub(crate) struct Header {
    /// `None` if the proxy names no address, as in a health check.
    pub(crate) source: Option<SocketAddr>,
    bytes: Vec<u8>,
}

// === impl Header ===

impl Header {
    /// The common name of the client certificate that the proxy has verified.
    pub(crate) fn verified_name(&self) -> Result<&str, CertificateError> {
        certificate::verified_name(header::tlvs(&self.bytes))
    }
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
            has_identity: false,
        }
    }

    /// Sets whether a header must report a verified client certificate, whose common name becomes
    /// [`PendingLogin::certificate_user`](crate::PendingLogin::certificate_user). Every trusted
    /// address can then name any user.
    #[must_use]
    pub fn with_identity(self, has_identity: bool) -> Self {
        Self {
            has_identity,
            ..self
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

/// Reads a header and no byte beyond it, so that the stream needs no buffer afterwards.
pub(crate) async fn read_header<S: AsyncRead + Unpin + ?Sized>(
    stream: &mut S,
) -> Result<Header, HeaderError> {
    let mut bytes = Vec::new();
    loop {
        let missing = match header::parse(&bytes)? {
            Parsed::Complete(source) => return Ok(Header { source, bytes }),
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
