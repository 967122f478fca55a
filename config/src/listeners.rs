//! Named listeners in Kafka's notation (`NAME://ADDRESS`), and advertised addresses.

use std::{collections::BTreeMap, fmt, net::Ipv6Addr};

use crate::value::Setting;

/// The maximum number of listeners besides `kafka.listen`.
const NAMED_MAX: usize = 15;
/// The maximum length of a listener name.
const NAME_BYTES_MAX: usize = 64;
/// The longest host name (RFC 1035).
const HOST_BYTES_MAX: usize = 253;

/// One value per listener, by name. Names are converted to lower case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ByListener<T>(pub BTreeMap<String, T>);

/// An advertised address, written as `host:port` with IPv6 addresses in brackets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    /// A host name or an IP address, without brackets.
    pub host: String,
    /// The port, which is never 0.
    pub port: u16,
}

// === impl ByListener ===

impl<T> Default for ByListener<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Setting> Setting for ByListener<T> {
    fn parse(text: &str) -> Option<Self> {
        let items = Vec::<String>::parse(text)?;
        let count = items.len();
        let parsed = items.iter().map(|item| {
            let (name, value) = item.split_once("://")?;
            is_name(name).then_some((name.to_ascii_lowercase(), T::parse(value)?))
        });
        let named: BTreeMap<String, T> = parsed.collect::<Option<_>>()?;
        (named.len() == count && count <= NAMED_MAX).then_some(Self(named))
    }

    fn show(&self) -> String {
        let items = self
            .0
            .iter()
            .map(|(name, value)| format!("{name}://{}", value.show()));
        items.collect::<Vec<_>>().join(",")
    }
}

/// Whether `text` is a legal listener name. The name `kafka` is reserved for `kafka.listen`.
fn is_name(text: &str) -> bool {
    let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.chars().all(legal)
        && !text.eq_ignore_ascii_case("kafka")
}

// === impl HostPort ===

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl Setting for HostPort {
    fn parse(text: &str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        let bare = host
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let is_fine = match bare {
            Some(address) => address.parse::<Ipv6Addr>().is_ok(),
            None => {
                let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
                (1..=HOST_BYTES_MAX).contains(&host.len()) && host.chars().all(legal)
            }
        };
        let port = port.parse().ok().filter(|port| *port != 0 && is_fine)?;
        let host = bare.unwrap_or(host).to_owned();
        Some(Self { host, port })
    }

    fn show(&self) -> String {
        self.to_string()
    }
}

/// An empty text parses as `None`.
impl Setting for Option<HostPort> {
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(None);
        }
        HostPort::parse(text).map(Some)
    }

    fn show(&self) -> String {
        self.as_ref().map(HostPort::show).unwrap_or_default()
    }
}

/// Whether `text` is empty or a valid `host:port`.
pub(crate) fn is_advertisable(text: &str) -> bool {
    Option::<HostPort>::parse(text).is_some()
}
