//! Parses listen addresses such as `127.0.0.1:9092`, `localhost:9092`, `:9092` and `node1:9092`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};

use crate::{listeners::HostPort, value::Setting};

/// The host part of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Host<'a> {
    Ip(IpAddr),
    /// An empty host or `*`, meaning all interfaces.
    Any,
    /// `localhost`, which always means 127.0.0.1 regardless of the resolver.
    Localhost,
    Name(&'a str),
}

/// The error for an address that cannot be parsed or resolved.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The text is not of the form `HOST:PORT`.
    #[error("expected HOST:PORT, for example 127.0.0.1:9404, localhost:9404 or [::1]:9404")]
    Form,
    /// The resolver does not know the name.
    #[error("failed to resolve the host name: {0}")]
    Resolve(std::io::Error),
}

/// Splits an address into host and port. Returns `None` if the address is malformed.
pub(crate) fn split(text: &str) -> Option<(Host<'_>, u16)> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some((Host::Ip(address.ip()), address.port()));
    }
    let (host, port) = text.rsplit_once(':')?;
    // A name must contain a letter, because a resolver would interpret `10.1` or `127.0.0.256`
    // unpredictably.
    let is_name = HostPort::parse(&format!("{host}:1")).is_some()
        && !host.starts_with('[')
        && host.contains(|c: char| c.is_ascii_alphabetic());
    let host = match host {
        "" | "*" => Host::Any,
        _ if host.eq_ignore_ascii_case("localhost") => Host::Localhost,
        _ if is_name => Host::Name(host),
        _ => return None,
    };
    Some((host, port.parse().ok()?))
}

/// Resolves `text` to a socket address. A host name is resolved immediately, preferring IPv4. An
/// empty host means 0.0.0.0.
///
/// # Errors
/// The text is malformed, or the host name does not resolve.
pub fn resolve_address(text: &str) -> Result<SocketAddr, AddressError> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let (host, port) = split(text).ok_or(AddressError::Form)?;
    let ip = match host {
        Host::Ip(ip) => ip,
        Host::Any => Ipv4Addr::UNSPECIFIED.into(),
        Host::Localhost => Ipv4Addr::LOCALHOST.into(),
        Host::Name(name) => {
            let found = (name, port).to_socket_addrs();
            let best = found
                .map_err(AddressError::Resolve)?
                .min_by_key(SocketAddr::is_ipv6);
            return best.ok_or(AddressError::Resolve(std::io::ErrorKind::NotFound.into()));
        }
    };
    Ok(SocketAddr::new(ip, port))
}

/// Whether a `host:port` is a loopback address with any resolver.
pub(crate) fn is_loopback_text(text: &str) -> bool {
    match split(text) {
        Some((Host::Ip(ip), _)) => ip.to_canonical().is_loopback(),
        Some((host, _)) => host == Host::Localhost,
        None => false,
    }
}

/// Returns this machine's host name.
pub(crate) fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    Some(name.trim().to_owned())
}
