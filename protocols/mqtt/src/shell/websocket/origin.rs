//! Recognizes the upgrade request of another site's web page.
//!
//! A browser lets any page open a WebSocket to any address, loopback included, and names the page's
//! site in `Origin`. A page can change neither that header nor `User-Agent`. Some libraries send an
//! `Origin` too, although they are not browsers.

use mainstem_config::{Config, WebOrigin, is_own_host};
use tungstenite::http::{
    HeaderMap, HeaderName,
    header::{HOST, ORIGIN, USER_AGENT},
};

/// The most characters of an origin that reach the log.
const SHOWN_CHARS_MAX: usize = 300;

/// Returns the request's origin, if it is that of a page that must not connect.
pub(super) fn of_other_site(headers: &HeaderMap, config: &Config) -> Option<String> {
    let text = |name: HeaderName| {
        let value = headers.get(name)?;
        Some(String::from_utf8_lossy(value.as_bytes()))
    };

    let header = text(ORIGIN)?;
    let origin = WebOrigin::parse(&header);
    if origin.as_ref().is_some_and(WebOrigin::is_loopback) || config.lists_origin(&header) {
        return None;
    }

    let asked = text(HOST).and_then(|authority| WebOrigin::parse(&format!("ws://{authority}")));
    let asked_host = asked.as_ref().map(WebOrigin::host);
    let same_host =
        asked_host.filter(|host| origin.as_ref().is_some_and(|one| one.host() == *host));
    if same_host.is_some_and(|host| is_own_host(host, &config.admin_allowed_hosts)) {
        return None;
    }

    let is_library = match text(USER_AGENT) {
        Some(agent) => !agent.contains("Mozilla/"),
        // Paho names no user agent, and makes its origin from the address that it connects to.
        None => same_host.is_some(),
    };
    if is_library {
        return None;
    }

    Some(header.chars().take(SHOWN_CHARS_MAX).collect())
}
