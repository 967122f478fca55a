//! The host names and addresses of a renewed certificate.
//!
//! The old names are copied in their encoded form, so that every kind of name survives a renewal.

use std::net::IpAddr;

use rcgen::CustomExtension;
use x509_parser::{
    asn1_rs::{FromDer as _, Sequence, ToDer as _},
    certificate::X509Certificate,
    extensions::GeneralName,
    oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME,
};

use crate::remote_command::CommandError;

/// The object identifier of the extension `subjectAltName`.
const ALTERNATIVE_NAMES: [u64; 4] = [2, 5, 29, 17];
/// The DER tag of a `dNSName` in that extension.
const DNS_NAME_TAG: u8 = 0x82;
/// The DER tag of an `iPAddress` in that extension.
const ADDRESS_TAG: u8 = 0x87;
/// In DER, this byte precedes a length from 128 to 255.
const LONG_LENGTH: u8 = 0x81;

/// Returns the encoded names of a certificate.
fn encoded<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate
        .extensions()
        .iter()
        .find(|extension| extension.oid == OID_X509_EXT_SUBJECT_ALT_NAME)
        .map(|extension| extension.value)
}

/// Returns the names of a certificate, or `None` if they are malformed.
fn parsed<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [GeneralName<'a>]> {
    match certificate.subject_alternative_name().ok()? {
        Some(names) => Some(&names.value.general_names),
        None => Some(&[]),
    }
}

fn address(name: &GeneralName<'_>) -> Option<IpAddr> {
    let GeneralName::IPAddress(bytes) = *name else {
        return None;
    };
    match <[u8; 4]>::try_from(bytes) {
        Ok(octets) => Some(octets.into()),
        Err(_) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}

/// Encodes one name. Returns `None` for a value of over 255 bytes, which no host has.
fn encode(tag: u8, value: &[u8]) -> Option<Vec<u8>> {
    let length = u8::try_from(value.len()).ok()?;
    let header: &[u8] = if length < 0x80 {
        &[tag, length]
    } else {
        &[tag, LONG_LENGTH, length]
    };
    Some([header, value].concat())
}

/// Encodes the `hosts` that `old` lacks, then the names of `old`, and then the addresses as DNS
/// names, which `mainstem init` also writes last. Returns `None` if there is no name, or if the
/// names are malformed.
fn extended(old: &X509Certificate<'_>, hosts: &[String]) -> Option<Vec<u8>> {
    let names = parsed(old)?;
    let mut addresses: Vec<IpAddr> = names.iter().filter_map(address).collect();
    let mut dns_names: Vec<String> = names
        .iter()
        .filter_map(|name| match name {
            GeneralName::DNSName(text) => Some(text.to_ascii_lowercase()),
            _ => None,
        })
        .collect();

    let mut content = Vec::new();
    for host in hosts {
        match host.parse::<IpAddr>() {
            Ok(address) if !addresses.contains(&address) => {
                addresses.push(address);
                content.extend(match address {
                    IpAddr::V4(address) => encode(ADDRESS_TAG, &address.octets())?,
                    IpAddr::V6(address) => encode(ADDRESS_TAG, &address.octets())?,
                });
            }
            Err(_) if !dns_names.contains(host) => {
                dns_names.push(host.clone());
                content.extend(encode(DNS_NAME_TAG, host.as_bytes())?);
            }
            _ => {}
        }
    }

    if let Some(encoded) = encoded(old) {
        let (_, sequence) = Sequence::from_der(encoded).ok()?;
        content.extend_from_slice(&sequence.content);
    }

    for address in addresses {
        let text = address.to_string();
        let is_wanted = !address.is_loopback() || hosts.contains(&text);
        if is_wanted && !dns_names.contains(&text) {
            content.extend(encode(DNS_NAME_TAG, text.as_bytes())?);
        }
    }

    if content.is_empty() {
        return None;
    }
    Sequence::new(content.into()).to_der_vec().ok()
}

/// Returns the extension with the names of `old` and with `hosts`, or `None` if there are none.
pub(super) fn renewed(
    old: &X509Certificate<'_>,
    hosts: &[String],
) -> Result<Option<CustomExtension>, CommandError> {
    let names = match extended(old, hosts) {
        Some(names) => Some(names),
        None if hosts.is_empty() => encoded(old).map(<[u8]>::to_vec),
        None => {
            let subject = old.subject();
            return Err(CommandError::rejected(format!(
                "the names of {subject} are malformed"
            )));
        }
    };
    Ok(names.map(|names| CustomExtension::from_oid_content(&ALTERNATIVE_NAMES, names)))
}

/// Whether `new` has every name of `old`.
pub(super) fn are_kept(old: &X509Certificate<'_>, new: &X509Certificate<'_>) -> bool {
    match (parsed(old), parsed(new)) {
        (Some(old), Some(new)) => old.iter().all(|name| new.contains(name)),
        _ => encoded(old) == encoded(new),
    }
}
