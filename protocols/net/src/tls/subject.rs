//! A certificate's subject as Java's `X500Principal.getName()` prints it (RFC 2253), so that the ACLs and
//! mapping rules of a Kafka cluster name the same users here.

use std::fmt::Write as _;

use x509_parser::{
    asn1_rs::{Any, Class, Tag, ToDer},
    parse_x509_certificate,
    x509::{AttributeTypeAndValue, X509Name},
};

/// The attributes that RFC 2253 has a keyword for. Others are written as `OID=#HEX`.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// The names in a certificate's subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateSubject {
    /// The whole subject.
    pub name: String,
    /// The first common name, if it is text.
    pub common_name: Option<String>,
    /// The SHA-256 of the whole certificate.
    pub fingerprint: [u8; 32],
}

impl CertificateSubject {
    /// Returns the whole subject of a certificate that has nothing but this common name.
    pub fn of_common_name(common_name: &str) -> String {
        format!("CN={}", escape(common_name))
    }
}

/// Extracts the subject of a certificate. Returns `None` if `der` cannot be parsed.
pub(super) fn of_certificate(der: &[u8]) -> Option<CertificateSubject> {
    let (_, certificate) = parse_x509_certificate(der).ok()?;
    let subject = certificate.subject();
    let first = subject.iter_common_name().next();
    Some(CertificateSubject {
        name: format(subject)?,
        common_name: first.and_then(|name| text(name.attr_value())),
        fingerprint: openssl::sha::sha256(der),
    })
}

pub(super) fn format(name: &X509Name<'_>) -> Option<String> {
    let parts = name.iter().map(|part| {
        let attributes: Option<Vec<_>> = part.iter().map(attribute).collect();
        Some(attributes?.join("+"))
    });
    let mut parts: Vec<_> = parts.collect::<Option<_>>()?;
    parts.reverse();
    Some(parts.join(","))
}

fn attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let oid = attribute.attr_type().to_id_string();
    let value = attribute.attr_value();
    let keyword = KEYWORDS
        .iter()
        .find(|(known, _)| *known == oid)
        .map(|(_, keyword)| *keyword);
    if let Some((keyword, text)) = keyword.zip(text(value)) {
        return Some(format!("{keyword}={}", escape(&text)));
    }
    let mut written = format!("{}=#", keyword.unwrap_or(&oid));
    for byte in value.to_der_vec().ok()? {
        write!(written, "{byte:02x}").ok()?;
    }
    Some(written)
}

/// Decodes a string attribute. Returns `None` for an invalid string, because replacement characters
/// would give two subjects the same name.
pub(super) fn text(value: &Any<'_>) -> Option<String> {
    if value.class() != Class::Universal {
        return None;
    }

    match value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::GeneralString => {
            String::from_utf8(value.data.to_vec()).ok()
        }
        Tag::T61String => Some(value.data.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let (pairs, rest) = value.data.as_chunks();
            if !rest.is_empty() {
                return None;
            }

            let units: Vec<_> = pairs.iter().copied().map(u16::from_be_bytes).collect();
            String::from_utf16(&units).ok()
        }
        _ => None,
    }
}

fn escape(text: &str) -> String {
    const BLANK: [char; 2] = [' ', '\r'];
    let inner =
        text.len() - text.trim_start_matches(BLANK).len()..text.trim_end_matches(BLANK).len();
    let mut escaped = String::new();
    for (at, c) in text.char_indices() {
        match c {
            '\0' => escaped.push_str(r"\00"),
            _ if r#",=+<>#;"\"#.contains(c) || !inner.contains(&at) => escaped.extend(['\\', c]),
            _ => escaped.push(c),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::FromDer;

    use super::*;

    fn formatted(hex: &str) -> String {
        let bytes = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16));
        let der: Vec<u8> = bytes.collect::<Result<_, _>>().expect("hex");
        format(&X509Name::from_der(&der).expect("a name").1).expect("a subject")
    }

    /// The texts are the output of OpenJDK 17.
    #[test]
    fn subjects_are_printed_as_java_prints_them() {
        for (der, expected) in [
            (
                "302c31163014060355040a0c0d613d622b6323643b653c3e225c3112301006035504031309446f652c204a6f686e",
                r#"CN=Doe\, John,O=a\=b\+c\#d\;e\<\>\"\\"#,
            ),
            (
                "3071310b3009060355040613024445310a3008060355040713016c310a30080603550408130174310a300806035504\
                 091301733111300f060a0992268993f22c64011916017a311b3008060355040b130178300f060a0992268993f22c64\
                 0101130179310e300c060355040313052061206220",
                r"CN=\ a b\ ,OU=x+UID=y,DC=z,STREET=s,ST=t,L=l,C=DE",
            ),
            (
                "302f310b300906035504030c02c3a9310a300806035504051301373114301206092a864886f70d01090116056140622e63",
                "1.2.840.113549.1.9.1=#16056140622e63,2.5.4.5=#130137,CN=é",
            ),
        ] {
            assert_eq!(formatted(der), expected);
        }
    }

    #[test]
    fn legacy_strings_are_decoded_and_invalid_ones_stay_distinct() {
        let der = "3036310c300a06035504070c03610062310a3008060355040b020101310b3009060355040a1402e941\
                   310d300b06035504031e0400e90041";
        assert_eq!(formatted(der), r"CN=éA,O=éA,OU=#020101,L=a\00b");
        assert_eq!(formatted("300c310a300806035504030c01ff"), "CN=#0c01ff");
    }
}
