//! Parses the first messages of SASL clients: PLAIN (RFC 4616), OAUTHBEARER (RFC 7628), and the GS2
//! header (RFC 5801) that OAUTHBEARER shares with SCRAM.

/// The separator between the pairs of an OAUTHBEARER message.
const SEPARATOR: char = '\x01';

/// `[authzid] NUL authcid NUL passwd`
pub(super) struct Plain<'a> {
    pub(super) authzid: Option<&'a str>,
    pub(super) name: &'a str,
    pub(super) password: &'a [u8],
}

/// `gs2-header ^A *(key "=" value ^A) ^A`, with the key `auth`. Other keys are ignored.
pub(super) struct Bearer<'a> {
    pub(super) authzid: Option<String>,
    pub(super) token: &'a str,
}

/// `("n" / "y") "," ["a=" saslname] ","`: there is no channel binding.
pub(super) struct Gs2Header<'a> {
    pub(super) text: &'a str,
    pub(super) authzid: Option<String>,
}

// === impl Plain ===

impl<'a> Plain<'a> {
    pub(super) fn parse(message: &'a [u8]) -> Option<Self> {
        let mut parts = message.split(|byte| *byte == 0);
        let authzid = std::str::from_utf8(parts.next()?).ok()?;
        let plain = Self {
            authzid: Some(authzid).filter(|authzid| !authzid.is_empty()),
            name: std::str::from_utf8(parts.next()?).ok()?,
            password: parts.next()?,
        };
        parts.next().is_none().then_some(plain)
    }
}

// === impl Bearer ===

impl<'a> Bearer<'a> {
    pub(super) fn parse(message: &'a [u8]) -> Option<Self> {
        let (header, rest) = Gs2Header::split(std::str::from_utf8(message).ok()?)?;
        let pairs = rest.strip_prefix(SEPARATOR)?.strip_suffix("\x01\x01")?;
        let mut auth = None;
        for pair in pairs.split(SEPARATOR) {
            let (key, value) = pair.split_once('=')?;
            if key == "auth" && auth.replace(value).is_some() {
                return None;
            }
        }
        let (scheme, token) = auth?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("Bearer").then(|| Self {
            authzid: header.authzid,
            token: token.trim_start_matches(' '),
        })
    }
}

// === impl Gs2Header ===

impl<'a> Gs2Header<'a> {
    /// Splits a message into the header and the rest.
    pub(super) fn split(message: &'a str) -> Option<(Self, &'a str)> {
        // `y` means that the client supports channel binding, and rightly assumes that the server
        // does not.
        let rest = message.strip_prefix(['n', 'y'])?.strip_prefix(',')?;
        let (authzid, rest) = rest.split_once(',')?;
        let authzid = match authzid {
            "" => None,
            authzid => Some(decode_name(authzid.strip_prefix("a=")?)?),
        };
        let text = message.strip_suffix(rest)?;
        Some((Self { text, authzid }, rest))
    }
}

/// Decodes a `saslname`, in which `=2C` is a comma and `=3D` an equals sign.
pub(super) fn decode_name(text: &str) -> Option<String> {
    let mut parts = text.split('=');
    let mut name = parts.next()?.to_owned();
    for part in parts {
        let (escape, rest) = part.split_at_checked(2)?;
        name.push(match escape {
            "2C" => ',',
            "3D" => '=',
            _ => return None,
        });
        name.push_str(rest);
    }
    Some(name).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn plain_has_exactly_three_parts() {
        let plain = Plain::parse(b"\0tim\0tanstaaf").expect("well formed");
        assert_eq!(
            (plain.authzid, plain.name, plain.password),
            (None, "tim", &b"tanstaaf"[..])
        );
        assert_eq!(
            Plain::parse(b"a\0b\0c").expect("well formed").authzid,
            Some("a")
        );
        for message in [&b""[..], b"tim", b"\0tim", b"\0tim\0a\0", b"\0\xff\0a"] {
            assert!(Plain::parse(message).is_none(), "{message:?}");
        }
    }

    #[test]
    fn a_bearer_message_has_one_token_among_its_pairs() {
        let message = b"n,a=user@example.com,\x01host=h\x01auth=bearer  a.b=\x01port=143\x01\x01";
        let bearer = Bearer::parse(message).expect("well formed");
        assert_eq!(
            (bearer.authzid.as_deref(), bearer.token),
            (Some("user@example.com"), "a.b=")
        );
        for message in [
            "\x01",
            "n,,\x01\x01",
            "n,,\x01auth=Bearer t\x01",
            "n,,\x01auth=Basic t\x01\x01",
            "n,,\x01auth=Bearer t\x01auth=Bearer u\x01\x01",
            "p=tls-unique,,\x01auth=Bearer t\x01\x01",
        ] {
            assert!(Bearer::parse(message.as_bytes()).is_none(), "{message:?}");
        }
    }

    #[test]
    fn a_name_has_no_other_escapes() {
        for text in ["", "=", "a=2", "a=2c", "a=41", "=é", "=2é"] {
            assert_eq!(decode_name(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn escaped_names_round_trip(name in "[=,23CDé]{1,12}") {
            let escaped = name.replace('=', "=3D").replace(',', "=2C");
            prop_assert_eq!(decode_name(&escaped), Some(name));
        }
    }
}
