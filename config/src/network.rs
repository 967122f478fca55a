//! IP networks in CIDR notation.

use std::{fmt, net::IpAddr};

use ipnet::IpNet;

use crate::value::{Allowed, Setting};

/// The description of a value that is a list of networks.
pub(crate) const NETWORKS: Allowed =
    Allowed::Any("IP addresses or networks such as 10.0.0.0/8, separated by commas, or empty");

/// An IP network: the addresses that share a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IpNetwork(IpNet);

// === impl IpNetwork ===

impl IpNetwork {
    /// Whether the network contains `address`. An IPv4-mapped IPv6 address counts as the IPv4
    /// address.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }

    /// Parses a network, or an address as the network of only that address.
    fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let network = if text.contains('/') {
            text.parse::<IpNet>().ok()?
        } else {
            IpNet::from(text.parse::<IpAddr>().ok()?)
        };

        // A network of IPv4-mapped addresses is rejected, because `contains` would never match.
        if network.addr() != network.addr().to_canonical() {
            return None;
        }
        Some(Self(network))
    }
}

impl fmt::Display for IpNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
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
            ("10.1.2.3/8", "10.0.0.1", true),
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
            "::ffff:10.0.0.0/104",
        ] {
            assert_eq!(<Vec<IpNetwork>>::parse(text), None, "{text}");
        }
    }
}
