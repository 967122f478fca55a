//! The URLs that the client accepts.

use url::{Host, Url};

use super::HttpError;

const MALFORMED: HttpError = HttpError::Url("expected https://HOST[:PORT]/PATH");

/// Parses an `https:` or `http:` URL that has no credentials.
pub(super) fn parse(text: &str) -> Result<Url, HttpError> {
    let url = Url::parse(text).map_err(|_| MALFORMED)?;
    check_form(&url)?;
    Ok(url)
}

fn check_form(url: &Url) -> Result<(), HttpError> {
    if !matches!(url.scheme(), "https" | "http") {
        return Err(MALFORMED);
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(HttpError::Url("credentials in a URL are not supported"));
    }
    Ok(())
}

pub(super) fn is_https(url: &Url) -> bool {
    url.scheme() == "https"
}

/// Fails unless the server can be trusted: the URL is `https:`, or on loopback.
pub(super) fn check_protected(url: &Url) -> Result<(), HttpError> {
    let is_loopback = match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    };
    if !is_https(url) && !is_loopback {
        return Err(HttpError::Url("http: is allowed only on loopback"));
    }
    Ok(())
}

/// Fails unless the target of a redirect is protected, and no less than the URL that redirects.
pub(super) fn check_redirect(from: &Url, to: &Url) -> Result<(), HttpError> {
    check_form(to)?;
    check_protected(to)?;
    if is_https(from) && !is_https(to) {
        return Err(HttpError::Url(
            "a redirect must not lead from https: to http:",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_https_or_is_on_loopback() {
        for (url, is_accepted) in [
            ("https://a.test", true),
            ("https://[::1]:8443/keys?p=1", true),
            ("http://localhost/k", true),
            ("http://127.0.0.1:8080/k", true),
            ("http://[::1]/k", true),
            ("http://a.test/", false),
            ("http://localhost.a.test/", false),
            ("http://localhost@a.test/", false),
            ("/keys", false),
            ("ftp://localhost/k", false),
            ("https://u:p@a.test/", false),
            ("https://a.test:99999/", false),
        ] {
            let checked = parse(url).and_then(|url| check_protected(&url));
            assert_eq!(checked.is_ok(), is_accepted, "{url}");
        }
    }

    #[test]
    fn a_redirect_never_leaves_https_or_loopback() {
        let secure = "https://a.test/x/y?p=1";
        let plain = "http://localhost:81/x";
        for (from, location, is_followed) in [
            (secure, "https://b.test/k", true),
            (secure, "//b.test/k", true),
            (secure, "k", true),
            (secure, "https://u:p@b.test/k", false),
            (secure, "http://localhost/k", false),
            (secure, "file:///k", false),
            (plain, "https://b.test/k", true),
            (plain, "/k", true),
            (plain, "//b.test/k", false),
        ] {
            let from = parse(from).expect("a URL");
            let checked = check_redirect(&from, &from.join(location).expect("a URL"));
            assert_eq!(checked.is_ok(), is_followed, "{from} {location}");
        }
    }
}
