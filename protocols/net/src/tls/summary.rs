//! The facts about a certificate that listings and reports show.

use serde::{Deserialize, Serialize};
use x509_parser::{certificate::X509CertificateParser, nom::Parser as _};

use super::subject;

/// The longest name that is kept, which is the longest name of a user.
const NAME_BYTES_MAX: usize = 1024;
/// The longest serial number that is kept. RFC 5280 allows 20 bytes.
const SERIAL_BYTES_MAX: usize = 32;

/// A certificate's name, serial number and dates. Summaries sort by their expiry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CertificateSummary {
    /// The end of the validity, in milliseconds since the Unix epoch.
    pub not_after_ms: i64,
    /// The start of the validity, in milliseconds since the Unix epoch.
    pub not_before_ms: i64,
    /// The user of a client's certificate if a mapping rule matches, and otherwise the subject.
    pub name: String,
    /// The serial number in upper-case hexadecimal, as OpenSSL prints it.
    pub serial: String,
}

impl CertificateSummary {
    /// Summarises a certificate under its subject. Returns `None` if `der` cannot be parsed.
    pub fn of(der: &[u8]) -> Option<Self> {
        Self::named(der, |_| None)
    }

    /// Summarises a certificate, which need not be verified, under the user of its subject.
    pub(super) fn named(der: &[u8], user_of: impl FnOnce(&str) -> Option<String>) -> Option<Self> {
        let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
        let (_, certificate) = parser.parse(der).ok()?;
        let subject = subject::format(certificate.subject())?;
        // A stranger must not keep the mapping rules busy with a huge subject.
        let user = (subject.len() <= NAME_BYTES_MAX).then(|| user_of(&subject));
        let name = user.flatten().unwrap_or(subject);
        let serial = match certificate.raw_serial() {
            // DER puts a zero byte in front of a positive number whose first bit is set.
            [0, rest @ ..] if !rest.is_empty() => rest,
            serial => serial,
        };
        let serial = serial.iter().take(SERIAL_BYTES_MAX);
        let validity = certificate.validity();
        Some(Self {
            not_after_ms: validity.not_after.timestamp() * 1000,
            not_before_ms: validity.not_before.timestamp() * 1000,
            name: name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned(),
            serial: serial.map(|byte| format!("{byte:02X}")).collect(),
        })
    }
}
