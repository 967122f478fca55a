//! The origins of web pages (RFC 6454), and the WebSocket listeners that check them.

use std::net::IpAddr;

use crate::{Config, MqttListener, MqttTransport, compared::admits_anonymous_mqtt};

pub(crate) const KEY: &str = "mqtt.ws.allowed.origins";
/// The entry that stands for every origin.
const ANY: &str = "*";
/// The origin that a browser sends for a local file, and for a sandboxed frame of any site.
const OPAQUE: &str = "null";
/// The origin that Electron and some web views send for an app's own files.
const FILE: &str = "file://";

/// An origin such as `https://app.example.com:8443`, in lower case and without a default port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebOrigin {
    scheme: String,
    /// A name or an IP address, without brackets.
    host: String,
    port: Option<u16>,
}

/// Whether `text` is a valid value of `mqtt.ws.allowed.origins`.
pub(crate) fn are_origins(text: &str) -> bool {
    let is_entry =
        |entry: &str| [ANY, OPAQUE, FILE].contains(&entry) || WebOrigin::parse(entry).is_some();
    text.is_empty() || text.split(',').map(str::trim).all(is_entry)
}

/// Whether no other site can point the host `name` at this node: it is an IP address, `localhost`, or
/// among `allowed_hosts`, the value of `admin.allowed.hosts`.
pub fn is_own_host(name: &str, allowed_hosts: &[String]) -> bool {
    name.parse::<IpAddr>().is_ok()
        || name.eq_ignore_ascii_case("localhost")
        || allowed_hosts
            .iter()
            .any(|one| one.eq_ignore_ascii_case(name))
}

// === impl WebOrigin ===

impl WebOrigin {
    /// Parses `SCHEME://HOST[:PORT]`. A final slash is allowed, and a path is not.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let (scheme, authority) = text.split_once("://")?;
        let authority = authority.strip_suffix('/').unwrap_or(authority);

        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, Some(port.parse().ok()?)),
            _ => (authority, None),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');

        let is_legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        let is_word = |word: &str| !word.is_empty() && word.chars().all(is_legal);
        if !is_word(scheme) || !(is_word(host) || host.parse::<IpAddr>().is_ok()) {
            return None;
        }

        let port = match (scheme, port) {
            ("http", Some(80)) | ("https", Some(443)) => None,
            _ => port,
        };
        Some(Self {
            scheme: scheme.to_owned(),
            host: host.to_owned(),
            port,
        })
    }

    /// The name or the IP address, without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Whether the page comes from this machine. No other site controls these names.
    pub fn is_loopback(&self) -> bool {
        match self.host.parse::<IpAddr>() {
            Ok(address) => address.to_canonical().is_loopback(),
            Err(_) => self.host == "localhost",
        }
    }
}

// === impl Config ===

impl Config {
    /// Whether `listener` rejects the pages of other sites. It does so if it is a WebSocket listener
    /// that needs no login, because a browser lets any page into the networks that it can reach.
    pub fn checks_origins(&self, listener: &MqttListener) -> bool {
        let is_websocket = matches!(
            listener.transport,
            MqttTransport::WebSocket | MqttTransport::SecureWebSocket
        );
        let needs_login = self.security.enable && !admits_anonymous_mqtt(listener);
        is_websocket && !needs_login
    }

    /// Whether `mqtt.ws.allowed.origins` covers the value of an `Origin` header.
    pub fn lists_origin(&self, header: &str) -> bool {
        let origin = WebOrigin::parse(header);
        self.mqtt.ws_allowed_origins.iter().any(|entry| {
            entry == ANY
                || entry == header
                || (origin.is_some() && WebOrigin::parse(entry) == origin)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_loopback() {
        let is_loopback = |text| WebOrigin::parse(text).is_some_and(|origin| origin.is_loopback());

        for own in [
            "http://localhost",
            "https://LOCALHOST:3000",
            "http://127.0.0.2:1",
            "http://[::1]",
            "http://[::1]:8080",
            "capacitor://localhost",
        ] {
            assert!(is_loopback(own), "{own}");
        }
        for other in [
            "null",
            "",
            "localhost",
            "http://localhost.example.com",
            "http://127.0.0.1.example.com",
            "http://localhost:1@example.com",
            "http://example.com/localhost",
        ] {
            assert!(!is_loopback(other), "{other}");
        }
    }

    #[test]
    fn a_listener_without_a_login_checks_origins_on_any_address() {
        let config = Config::default();
        let mut listeners = config.mqtt_listeners();
        listeners.retain(|listener| listener.transport == MqttTransport::WebSocket);
        let mut listener = listeners.remove(0);
        listener.address = ([0, 0, 0, 0], 8083).into();
        assert!(config.checks_origins(&listener));
    }

    #[test]
    fn an_entry_covers_its_scheme_host_and_port() {
        let mut config = Config::default();
        config.mqtt.ws_allowed_origins = vec!["https://App.example.com:443/".to_owned()];

        assert!(config.lists_origin("https://app.example.com"));
        for other in [
            "http://app.example.com",
            "https://app.example.com:8443",
            "https://example.com",
            "null",
        ] {
            assert!(!config.lists_origin(other), "{other}");
        }
    }

    #[test]
    fn an_entry_that_could_never_match_is_invalid() {
        assert!(are_origins("*, null, file://, http://a:1"));
        for invalid in [
            "example.com",
            "https://*.example.com",
            "https://a/b",
            "http://a,",
        ] {
            assert!(!are_origins(invalid), "{invalid}");
        }
    }
}
