//! Finds this node's sessions by the address of their present or last connection.
//!
//! A listing rebuilds every parked session that it examines, which is too slow to find one device
//! in a fleet. This search reads only the addresses, and hands the listing the client ids.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use mainstem_admin_types::{common::Error, mqtt::Selection};
use mainstem_broker_core::query::page::Range;
use serde::{Deserialize, Serialize};

use super::offline::OfflineSessions;
use crate::session::store::Sessions;

/// The length of the longest IPv6 address as text.
const ADDRESS_BYTES_MAX: usize = 45;
/// The number of client ids that one search keeps. A page ends at the last of them.
pub(super) const FOUND_MAX: usize = 10_000;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum AddressPattern {
    Ip(IpAddr),
    Socket(SocketAddr),
    /// The start of an IP address as text, in lower case.
    Prefix(String),
}

impl AddressPattern {
    pub(super) fn parse(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        let is_of_address = |byte: u8| byte.is_ascii_hexdigit() || matches!(byte, b'.' | b':');
        if let Ok(ip) = text.parse() {
            Ok(Self::Ip(ip))
        } else if let Ok(socket) = text.parse() {
            Ok(Self::Socket(socket))
        } else if (1..=ADDRESS_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_of_address) {
            Ok(Self::Prefix(text.to_ascii_lowercase()))
        } else {
            let text = "give an IP address, with or without a port, or its start, such as 10.0.3.";
            Err(Error::Invalid(text.to_owned()))
        }
    }

    fn matches(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        match self {
            // A restored anonymous session has no address.
            _ if ip.is_unspecified() => false,
            Self::Ip(wanted) => wanted.to_canonical() == ip,
            Self::Socket(wanted) => {
                wanted.ip().to_canonical() == ip && wanted.port() == address.port()
            }
            Self::Prefix(start) => ip.to_string().starts_with(start),
        }
    }

    /// Returns the lowest client ids at this address that the requested page may have.
    pub(super) async fn find(
        &self,
        sessions: &Sessions,
        of: &Selection,
        range: &Range,
    ) -> Vec<Arc<str>> {
        let mut found = BTreeSet::new();
        let mut add = |id: &Arc<str>| {
            if id.starts_with(&of.prefix)
                && range.after.as_deref().is_none_or(|after| **id > *after)
            {
                found.insert(id.clone());
                if found.len() > FOUND_MAX {
                    found.pop_last();
                }
            }
        };

        for entries in sessions.entries.runs() {
            for entry in entries {
                let address = entry.state.lock().caller().address;
                if self.matches(address) {
                    add(&entry.client_id);
                }
            }
            tokio::task::yield_now().await;
        }

        let mut offline = OfflineSessions::new(sessions);
        let mut examine = |id: &Arc<str>, ip: Option<IpAddr>| {
            if ip.is_some_and(|ip| self.matches(SocketAddr::new(ip, 0))) {
                add(id);
            }
            // The listing decodes the sessions that fit into the page.
            false
        };
        while offline
            .step_where(|id, stored| examine(id, stored.address()))
            .is_some()
        {
            tokio::task::yield_now().await;
        }

        found.into_iter().collect()
    }
}
