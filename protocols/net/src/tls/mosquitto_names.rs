//! The user names that Mosquitto takes from a certificate, so that its ACLs name the same users here.

use std::fmt::Write as _;

use openssl::{asn1::Asn1Object, nid::Nid};
use x509_parser::{
    asn1_rs::{Any, Tag, ToDer},
    x509::{AttributeTypeAndValue, X509Name},
};

use super::subject;

/// The user name under `use_identity_as_username`: the bytes of the first common name, if they are
/// text.
pub(super) fn identity(name: &X509Name<'_>) -> Option<String> {
    let bytes = name.iter_common_name().next()?.attr_value().data;
    let text = String::from_utf8(bytes.to_vec()).ok()?;
    (!text.contains('\0')).then_some(text)
}

/// The user name under `use_subject_as_username`: the subject as OpenSSL prints it with
/// `XN_FLAG_RFC2253`.
pub(super) fn whole_subject(name: &X509Name<'_>) -> Option<String> {
    let parts = name.iter().map(|part| {
        let mut attributes: Vec<String> = part.iter().map(attribute).collect::<Option<_>>()?;
        attributes.reverse();
        Some(attributes.join("+"))
    });
    let mut parts: Vec<String> = parts.collect::<Option<_>>()?;
    parts.reverse();
    Some(parts.join(","))
}

fn attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let oid = attribute.attr_type().to_id_string();
    let value = attribute.attr_value();
    let nid = Asn1Object::from_str(&oid).ok()?.nid();
    let keyword = if nid == Nid::UNDEF {
        None
    } else {
        Some(nid.short_name().ok()?)
    };
    if let Some((keyword, text)) = keyword.zip(text(value)) {
        return Some(format!("{keyword}={}", escape(&text)?));
    }
    let mut written = format!("{}=#", keyword.unwrap_or(&oid));
    for byte in value.to_der_vec().ok()? {
        write!(written, "{byte:02X}").ok()?;
    }
    Some(written)
}

pub(super) fn text(value: &Any<'_>) -> Option<String> {
    match value.tag() {
        Tag::NumericString | Tag::PrintableString | Tag::Ia5String => {
            Some(value.data.iter().copied().map(char::from).collect())
        }
        Tag::UniversalString => {
            let (units, rest) = value.data.as_chunks::<4>();
            if !rest.is_empty() {
                return None;
            }

            units
                .iter()
                .map(|unit| char::from_u32(u32::from_be_bytes(*unit)))
                .collect()
        }
        _ => subject::text(value),
    }
}

fn escape(text: &str) -> Option<String> {
    let mut escaped = String::new();
    for (at, byte) in text.bytes().enumerate() {
        let c = char::from(byte);
        let is_last = at + 1 == text.len();
        match c {
            ',' | '+' | '"' | '\\' | '<' | '>' | ';' => escaped.extend(['\\', c]),
            ' ' if at == 0 || is_last => escaped.extend(['\\', c]),
            '#' if at == 0 && !is_last => escaped.extend(['\\', c]),
            ' '..='~' => escaped.push(c),
            _ => write!(escaped, "\\{byte:02X}").ok()?,
        }
    }
    Some(escaped)
}
