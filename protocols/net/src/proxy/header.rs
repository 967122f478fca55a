//! The parser of PROXY headers, which does no I/O.
//!
//! ```text
//! version 1   PROXY TCP4|TCP6 source destination source-port destination-port CRLF
//!             PROXY UNKNOWN anything CRLF
//! version 2   signature (12) | version, command (1) | family, transport (1) | length (2) | addresses | TLVs
//! ```

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    str::{self, FromStr},
};

const V1_SIGNATURE: &[u8] = b"PROXY ";
/// The shortest line is `PROXY UNKNOWN` and CRLF.
const V1_BYTES_MIN: usize = 15;
/// The longest line that the specification allows.
const V1_BYTES_MAX: usize = 107;

const V2_SIGNATURE: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const V2_FIXED_BYTES: usize = 16;
/// The largest header of version 2. Cloud load balancers send about 100 bytes, and a TLV with a
/// client's certificate takes a few KiB.
pub(super) const V2_BYTES_MAX: usize = 16 << 10;

const V2_LOCAL: u8 = 0x20;
const V2_PROXY: u8 = 0x21;
const V2_UNSPECIFIED: u8 = 0x00;
const V2_TCP4: u8 = 0x11;
const V2_TCP6: u8 = 0x21;
const V2_UNIX_STREAM: u8 = 0x31;
/// Two addresses and two ports.
const V2_TCP4_BYTES: usize = 12;
const V2_TCP6_BYTES: usize = 36;
/// Two paths of 108 bytes.
const V2_UNIX_BYTES: usize = 216;

/// The result of parsing the first bytes of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Parsed {
    /// The header has at least this many more bytes.
    Missing(usize),
    /// The source address, if the header has one.
    Complete(Option<SocketAddr>),
}

/// The reason that a connection has no usable header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HeaderError {
    #[error("the connection ended before its first byte")]
    Closed,
    #[error("the connection does not begin with a PROXY header")]
    Missing,
    #[error("the connection ended within its PROXY header")]
    Truncated,
    #[error("the PROXY header is longer than {0} bytes")]
    TooLarge(usize),
    #[error("the PROXY header is malformed: {0}")]
    Malformed(&'static str),
}

/// Parses the bytes read so far, which must not extend beyond the amount that [`Parsed::Missing`]
/// requested.
pub(super) fn parse(bytes: &[u8]) -> Result<Parsed, HeaderError> {
    let begins_with = |signature: &[u8]| bytes.iter().zip(signature).all(|(a, b)| a == b);
    if begins_with(V1_SIGNATURE) {
        parse_v1(bytes)
    } else if begins_with(V2_SIGNATURE) {
        parse_v2(bytes)
    } else {
        Err(HeaderError::Missing)
    }
}

fn parse_v1(bytes: &[u8]) -> Result<Parsed, HeaderError> {
    if let Some(line) = bytes.strip_suffix(b"\r\n") {
        return parse_line(line).map(Parsed::Complete);
    }
    if bytes.contains(&b'\n') {
        return Err(HeaderError::Malformed("the line does not end with CRLF"));
    }
    let line_end = if bytes.ends_with(b"\r") { 1 } else { 2 };
    if bytes.len() + line_end > V1_BYTES_MAX {
        return Err(HeaderError::TooLarge(V1_BYTES_MAX));
    }
    let missing = V1_BYTES_MIN.saturating_sub(bytes.len()).max(line_end);
    Ok(Parsed::Missing(missing))
}

fn parse_line(line: &[u8]) -> Result<Option<SocketAddr>, HeaderError> {
    let fields: Vec<&[u8]> = line.split(|&byte| byte == b' ').skip(1).collect();
    let source = match fields.as_slice() {
        [b"UNKNOWN", ..] => return Ok(None),
        [b"TCP4", rest @ ..] => source_of_fields::<Ipv4Addr>(rest),
        [b"TCP6", rest @ ..] => source_of_fields::<Ipv6Addr>(rest),
        _ => return Err(HeaderError::Malformed("unknown protocol")),
    };
    let invalid = HeaderError::Malformed("invalid addresses or ports");
    source.map(Some).ok_or(invalid)
}

fn source_of_fields<A: FromStr + Into<IpAddr>>(fields: &[&[u8]]) -> Option<SocketAddr> {
    let &[source, destination, source_port, destination_port] = fields else {
        return None;
    };
    let address = |field| str::from_utf8(field).ok()?.parse::<A>().ok();
    // A port must have no sign and no leading zero.
    let port = |field: &[u8]| match field {
        [b'0'] | [b'1'..=b'9', ..] => str::from_utf8(field).ok()?.parse::<u16>().ok(),
        _ => None,
    };
    address(destination).zip(port(destination_port))?;
    Some(socket_address(address(source)?, port(source_port)?))
}

fn parse_v2(bytes: &[u8]) -> Result<Parsed, HeaderError> {
    let Some((&[.., command, family, high, low], body)) =
        bytes.split_first_chunk::<V2_FIXED_BYTES>()
    else {
        return Ok(Parsed::Missing(V2_FIXED_BYTES - bytes.len()));
    };
    if !matches!(command, V2_LOCAL | V2_PROXY) {
        return Err(HeaderError::Malformed("unknown version or command"));
    }

    let length = usize::from(u16::from_be_bytes([high, low]));
    if V2_FIXED_BYTES + length > V2_BYTES_MAX {
        return Err(HeaderError::TooLarge(V2_BYTES_MAX));
    }
    if body.len() < length {
        return Ok(Parsed::Missing(length - body.len()));
    }

    let source = match (command, family) {
        (V2_LOCAL, _) | (_, V2_UNSPECIFIED) => Some(None),
        (_, V2_TCP4) => source_of_block::<4>(body).map(Some),
        (_, V2_TCP6) => source_of_block::<16>(body).map(Some),
        (_, V2_UNIX_STREAM) => (length >= V2_UNIX_BYTES).then_some(None),
        _ => return Err(HeaderError::Malformed("unsupported family or transport")),
    };
    let short = HeaderError::Malformed("too short for its addresses");
    source.map(Parsed::Complete).ok_or(short)
}

/// Returns the TLVs of a complete header. A header of version 1 has none, and neither has one that
/// describes no client.
pub(super) fn tlvs(header: &[u8]) -> &[u8] {
    let Some(&[V2_PROXY, family, _, _, ref body @ ..]) = header.strip_prefix(V2_SIGNATURE) else {
        return &[];
    };
    let address_bytes = match family {
        V2_TCP4 => V2_TCP4_BYTES,
        V2_TCP6 => V2_TCP6_BYTES,
        V2_UNIX_STREAM => V2_UNIX_BYTES,
        _ => return &[],
    };
    body.get(address_bytes..).unwrap_or_default()
}

fn source_of_block<const N: usize>(block: &[u8]) -> Option<SocketAddr>
where
    [u8; N]: Into<IpAddr>,
{
    let (source, rest) = block.split_first_chunk::<N>()?;
    let &[high, low, _, _] = rest.get(N..)?.first_chunk::<4>()?;
    Some(socket_address(*source, u16::from_be_bytes([high, low])))
}

/// Builds an address in canonical form, because a proxy with an IPv6 listener reports IPv4 clients
/// as mapped addresses.
fn socket_address(address: impl Into<IpAddr>, port: u16) -> SocketAddr {
    SocketAddr::new(address.into().to_canonical(), port)
}
