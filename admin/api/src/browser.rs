//! Keeps other sites from using an operator's browser against the node.
//!
//! A page of another origin is identified by the `Origin` header. A page whose own name was made to
//! resolve to the node (DNS rebinding) has the same origin, and is identified only by `Host`. With
//! security on, such a page has no credentials, so `Host` is checked only without security.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use mainstem_config::is_own_host;

use super::reply::Rejection;

/// The Content Security Policy: only the console's own files may load or run, and no text becomes
/// markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

/// Read-only routes that scripts call under any host name. Some of those scripts claim to be a
/// browser.
const FOR_SCRIPTS: [&str; 6] = [
    "/healthz",
    "/readyz",
    "/metrics",
    "/status",
    "/cluster/status",
    "/cluster/nodes",
];

/// Adds the headers that every response has.
pub(super) fn protect(headers: &mut HeaderMap) {
    let all = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::X_FRAME_OPTIONS, "DENY"),
        // With `no-referrer`, a browser may send `Origin: null` to the page's own origin.
        (header::REFERRER_POLICY, "same-origin"),
        (
            HeaderName::from_static("cross-origin-resource-policy"),
            "same-origin",
        ),
    ];
    for (name, value) in all {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Rejects a request that another site may have made a browser send. `names` is the value of
/// `admin.allowed.hosts`.
pub(super) fn check(
    path: &str,
    headers: &HeaderMap,
    names: &[String],
    is_secured: bool,
) -> Result<(), Rejection> {
    let text = |name| {
        let value = headers.get(name)?;
        Some(value.to_str().unwrap_or_default())
    };
    let host = text("host").unwrap_or_default();
    let origin = text("origin");
    let is_listed = |name: &str| names.iter().any(|one| one.eq_ignore_ascii_case(name));

    if let Some(origin) = origin {
        let authority = origin.split_once("://").map(|(_, authority)| authority);
        // A reverse proxy may have replaced `Host`.
        let is_proxied = |authority| {
            let site = text("sec-fetch-site");
            site.map_or_else(
                || is_listed(name_of(authority)),
                |site| site == "same-origin",
            )
        };
        if !authority
            .is_some_and(|authority| authority.eq_ignore_ascii_case(host) || is_proxied(authority))
        {
            return Err(Rejection::OtherSite);
        }
    }

    if FOR_SCRIPTS.contains(&path) {
        return Ok(());
    }

    // An image or script tag of another site cannot read the answer, but its request would count as
    // a failed login.
    let is_embedded = text("sec-fetch-mode").is_some_and(|mode| mode == "no-cors");
    if is_embedded && text("sec-fetch-site").is_some_and(|site| site.ends_with("-site")) {
        return Err(Rejection::OtherSite);
    }

    let is_browser = origin.is_some()
        || text("referer").is_some()
        || text("sec-fetch-site").is_some()
        || text("user-agent").is_some_and(|agent| agent.starts_with("Mozilla/"));
    if is_secured || !is_browser || is_own_host(name_of(host), names) {
        Ok(())
    } else {
        Err(Rejection::UnknownHost)
    }
}

/// Strips the port from `host[:port]`, and the brackets from an IPv6 address.
fn name_of(authority: &str) -> &str {
    let name = match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => authority.split(':').next(),
    };
    name.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(path: &str, headers: &[(&'static str, &'static str)], is_secured: bool) -> bool {
        let pair = |&(name, value): &(&'static str, &'static str)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        let headers = headers.iter().map(pair).collect();
        check(path, &headers, &["Broker.example".to_owned()], is_secured).is_ok()
    }

    #[test]
    fn only_the_own_origin_passes() {
        let from = |origin, site: Option<_>| {
            let mut headers = vec![("host", "127.0.0.1:9404"), ("origin", origin)];
            headers.extend(site.map(|site| ("sec-fetch-site", site)));
            let passed = passes("/mqtt/publish", &headers, true);
            assert_eq!(passes("/mqtt/publish", &headers, false), passed);
            passed
        };
        assert!(from("http://127.0.0.1:9404", None));
        for origin in ["http://127.0.0.1:8080", "http://other.example", "null", ""] {
            assert!(!from(origin, None), "{origin}");
            assert!(!from(origin, Some("same-site")), "{origin}");
        }
        assert!(from("https://proxy.example", Some("same-origin")));
        assert!(from("http://broker.example", None));
        assert!(!from("https://broker.example:81", Some("cross-site")));
    }

    #[test]
    fn without_security_browsers_need_a_known_name() {
        let browser = |host| [("host", host), ("user-agent", "Mozilla/5.0")];
        for host in [
            "localhost:1",
            "10.0.0.1",
            "[::1]:9404",
            "broker.example:9404",
        ] {
            assert!(passes("/", &browser(host), false), "{host}");
        }
        for host in ["other.example:9404", "127.0.0.1.other.example", ""] {
            assert!(!passes("/api/v1/records", &browser(host), false), "{host}");
            assert!(passes("/api/v1/records", &browser(host), true), "{host}");
            assert!(passes("/metrics", &browser(host), false), "{host}");
            assert!(
                passes("/api/v1/records", &[("host", host)], false),
                "{host}"
            );
        }
        let fetched = [("host", "other.example"), ("sec-fetch-site", "same-origin")];
        assert!(!passes("/api/v1/records", &fetched, false));
        let rebound = [
            ("host", "other.example"),
            ("origin", "http://other.example"),
        ];
        assert!(!passes("/mqtt/publish", &rebound, false));
    }
}
