//! Finds the name of the client's certificate in the TLVs of a PROXY header of version 2.
//!
//! ```text
//! TLV               type (1) | length (2) | value
//! value of type SSL client flags (1) | verification result (4) | TLVs, such as the common name
//! ```
//!
//! The verification result is also 0 for a client without a certificate, and a proxy sends the name
//! of a certificate that failed. So a name counts only with both the flag and the result.

const TYPE_SSL: u8 = 0x20;
const SUBTYPE_COMMON_NAME: u8 = 0x22;
const CLIENT_USED_TLS: u8 = 0x01;
/// The client presented a certificate on this connection, or in the TLS session that it resumed.
const CLIENT_PRESENTED_CERTIFICATE: u8 = 0x02 | 0x04;

/// The reason that a header names no user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("the PROXY header has no TLS details: the proxy must end TLS and send version 2")]
    NoTls,
    #[error("the PROXY header reports no client certificate")]
    NotPresented,
    #[error("the PROXY header reports that the client certificate failed verification")]
    NotVerified,
    #[error("the PROXY header has no common name of the client certificate in UTF-8")]
    NoName,
    #[error("the TLVs of the PROXY header are truncated or repeated")]
    Malformed,
}

/// Returns the common name of the certificate that the client presented and the proxy verified.
pub(super) fn verified_name(tlvs: &[u8]) -> Result<&str, CertificateError> {
    let ssl = find(tlvs, TYPE_SSL)?.ok_or(CertificateError::NoTls)?;
    let (&[flags, ref result @ ..], details) = ssl
        .split_first_chunk::<5>()
        .ok_or(CertificateError::Malformed)?;
    if flags & CLIENT_USED_TLS == 0 {
        return Err(CertificateError::NoTls);
    }
    if flags & CLIENT_PRESENTED_CERTIFICATE == 0 {
        return Err(CertificateError::NotPresented);
    }
    if *result != [0; 4] {
        return Err(CertificateError::NotVerified);
    }
    let name = find(details, SUBTYPE_COMMON_NAME)?.and_then(|name| str::from_utf8(name).ok());
    name.ok_or(CertificateError::NoName)
}

/// Returns the value of the only TLV of the type `wanted`.
fn find(mut tlvs: &[u8], wanted: u8) -> Result<Option<&[u8]>, CertificateError> {
    let mut found = None;
    while let Some((&[kind, high, low], rest)) = tlvs.split_first_chunk::<3>() {
        let length = usize::from(u16::from_be_bytes([high, low]));
        let (value, rest) = rest
            .split_at_checked(length)
            .ok_or(CertificateError::Malformed)?;
        if kind == wanted && found.replace(value).is_some() {
            return Err(CertificateError::Malformed);
        }
        tlvs = rest;
    }
    if tlvs.is_empty() {
        Ok(found)
    } else {
        Err(CertificateError::Malformed)
    }
}
