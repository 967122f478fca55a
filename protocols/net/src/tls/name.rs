//! The comparison of distinguished names (RFC 5280, section 7.1).
//!
//! Tools encode one name in different ways, so a CRL may spell its issuer unlike the CA's own
//! certificate. Two names match if they have the same RDNs in the same order. The order within an
//! RDN does not count, and neither do a value's string type, case, Unicode form and insignificant
//! spaces (RFC 4518).

use icu_normalizer::ComposingNormalizerBorrowed;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use x509_parser::{
    asn1_rs::{Any, Tag},
    x509::{AttributeTypeAndValue, X509Name},
};

use super::{mosquitto_names, ticketer::digest_of_set};

/// The digest of a distinguished name, which is equal for all names that match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Name(pub(super) [u8; SHA256_OUTPUT_LEN]);

impl Name {
    pub(super) fn of(name: &X509Name<'_>) -> Self {
        let mut context = Context::new(&SHA256);
        for rdn in name.iter() {
            let attributes: Vec<_> = rdn.iter().map(comparable).collect();
            context.update(digest_of_set(&attributes).as_ref());
        }
        let mut digest = [0; SHA256_OUTPUT_LEN];
        digest.copy_from_slice(context.finish().as_ref());
        Self(digest)
    }
}

/// Returns an attribute's type and value. A value that is no valid string keeps its tag and bytes.
fn comparable(attribute: &AttributeTypeAndValue<'_>) -> Vec<u8> {
    let oid = attribute.attr_type().to_id_string();
    let value = attribute.attr_value();
    match text(value) {
        Some(text) => format!("{oid}={}", prepare(&text)).into_bytes(),
        None => [format!("{oid}#{}:", value.tag().0).as_bytes(), value.data].concat(),
    }
}

fn text(value: &Any<'_>) -> Option<String> {
    match value.tag() {
        Tag::VisibleString => Some(value.data.iter().copied().map(char::from).collect()),
        _ => mosquitto_names::text(value),
    }
}

/// Normalizes a value, folds its case, and removes invisible characters and insignificant spaces.
fn prepare(text: &str) -> String {
    let nfkc = ComposingNormalizerBorrowed::new_nfkc();
    let visible = nfkc.normalize_iter(text.chars().filter(|c| !is_mapped_to_nothing(*c)));
    // Both conversions are needed so that `ẞ`, `ß` and `ss` become the same.
    let lower = visible.flat_map(char::to_lowercase);
    let upper = lower.flat_map(char::to_uppercase);
    // A conversion of the case can decompose a character.
    let folded: String = nfkc.normalize_iter(upper).collect();
    folded.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Whether `c` is a control, formatting or variation character that RFC 4518, section 2.2, ignores.
fn is_mapped_to_nothing(c: char) -> bool {
    (c.is_control() && !c.is_whitespace())
        || matches!(c,
            '\u{ad}' | '\u{34f}' | '\u{6dd}' | '\u{70f}' | '\u{1806}' | '\u{180b}'..='\u{180e}'
            | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2063}'
            | '\u{206a}'..='\u{206f}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{fff9}'..='\u{fffc}'
            | '\u{1d173}'..='\u{1d17a}' | '\u{e0001}' | '\u{e0020}'..='\u{e007f}')
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::FromDer;

    use super::*;

    const CN: u8 = 3;
    const O: u8 = 10;

    fn der(tag: u8, content: &[u8]) -> Vec<u8> {
        [&[tag, u8::try_from(content.len()).unwrap()], content].concat()
    }

    fn attribute(kind: u8, tag: u8, value: &[u8]) -> Vec<u8> {
        der(0x30, &[der(6, &[0x55, 4, kind]), der(tag, value)].concat())
    }

    fn utf8(kind: u8, value: &str) -> Vec<u8> {
        attribute(kind, 12, value.as_bytes())
    }

    /// Each item of `rdns` holds the attributes of one RDN.
    fn name(rdns: &[Vec<u8>]) -> Name {
        let sets: Vec<u8> = rdns.iter().flat_map(|rdn| der(0x31, rdn)).collect();
        Name::of(&X509Name::from_der(&der(0x30, &sets)).unwrap().1)
    }

    #[test]
    fn string_types_case_and_spaces_do_not_count() {
        for (text, tag, encoded) in [
            ("A b", 19, &b"A b"[..]),
            ("A b", 22, b"a B"),
            ("A b", 26, b"  A \t b "),
            ("é", 20, b"\xc9"),
            ("é", 30, b"\0\xe9"),
            ("é", 28, b"\0\0\0\xe9"),
            ("Müller fi", 12, "Mu\u{308}ller \u{fb01}".as_bytes()),
            ("Straße 1", 12, "STRAS\u{ad}SE\u{a0}1".as_bytes()),
        ] {
            let other = attribute(CN, tag, encoded);
            assert_eq!(name(&[utf8(CN, text)]), name(&[other]), "{text} {tag}");
        }
    }

    #[test]
    fn the_order_counts_between_rdns_and_not_within_one() {
        let (cn, o) = (|| utf8(CN, "a"), || utf8(O, "b"));
        let joined = name(&[[cn(), o()].concat()]);
        assert_eq!(joined, name(&[[o(), cn()].concat()]));
        assert_ne!(joined, name(&[cn(), o()]));
        assert_ne!(name(&[cn(), o()]), name(&[o(), cn()]));
    }

    #[test]
    fn other_values_and_types_do_not_match() {
        for (one, other) in [
            (utf8(CN, "a b"), utf8(CN, "ab")),
            (utf8(CN, "a"), utf8(O, "a")),
            (utf8(CN, "a"), attribute(CN, 4, b"a")),
            (attribute(CN, 12, b"\xfe"), attribute(CN, 12, b"\xff")),
        ] {
            assert_ne!(name(&[one]), name(&[other]));
        }
    }
}
