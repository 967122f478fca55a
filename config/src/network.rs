//! IP networks in CIDR notation.

use std::{fmt, net::IpAddr};

use crate::value::{Allowed, Setting};

/// The description of a value that is a list of networks.
pub(crate) const NETWORKS: Allowed =
    Allowed::Any("IP addresses or networks such as 10.0.0.0/8, separated by commas, or empty");

/// An IP network: the addresses that share a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpNetwork {
    address: IpAddr,
    prefix_bits: u32,
}

// === impl IpNetwork ===

impl IpNetwork {
    /// Whether the network contains `address`. An IPv4-mapped IPv6 address counts as the IPv4
    /// address.
    pub fn contains(&self, address: IpAddr) -> bool {
        let common_bits = match (self.address, address.to_canonical()) {
            (IpAddr::V4(own), IpAddr::V4(other)) => {
                (own.to_bits() ^ other.to_bits()).leading_zeros()
            }
            (IpAddr::V6(own), IpAddr::V6(other)) => {
                (own.to_bits() ^ other.to_bits()).leading_zeros()
            }
            _ => return false,
        };
        common_bits >= self.prefix_bits
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.trim().splitn(2, '/');
        let address: IpAddr = parts.next()?.parse().ok()?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix_bits = parts
            .next()
            .map_or(Some(bits), |prefix| prefix.parse().ok())?;
        // A network of IPv4-mapped addresses is rejected, because `contains` would never match.
        (prefix_bits <= bits && address == address.to_canonical()).then_some(Self {
            address,
            prefix_bits,
        })
    }
}

impl fmt::Display for IpNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_bits)
    }
}

impl Setting for Vec<IpNetwork> {
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self::new());
        }
        text.split(',').map(IpNetwork::parse).collect()
    }

    fn show(&self) -> String {
        let networks: Vec<_> = self.iter().map(ToString::to_string).collect();
        networks.join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_contains_the_addresses_with_its_prefix() {
        for (network, address, expected) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("10.0.0.0/8", "::ffff:10.0.0.1", true),
            ("192.0.2.1", "192.0.2.1", true),
            ("192.0.2.1", "192.0.2.0", false),
            ("0.0.0.0/0", "203.0.113.9", true),
            ("0.0.0.0/0", "::1", false),
            ("2001:db8::/32", "2001:db8:1::1", true),
            ("2001:db8::/32", "2001:db9::1", false),
        ] {
            let parsed = IpNetwork::parse(network).expect("a network");
            let found = parsed.contains(address.parse().expect("an address"));
            assert_eq!(found, expected, "{address} in {network}");
        }
    }

    #[test]
    fn malformed_lists_are_rejected() {
        for text in [
            "proxy",
            "10.0.0.0/33",
            "::/129",
            "10.0.0.0/",
            "10.0.0.1,",
            "::ffff:10.0.0.1",
        ] {
            assert_eq!(<Vec<IpNetwork>>::parse(text), None, "{text}");
        }
    }
}
