//! The reasons for rejecting a client's certificate, for the log and the audit log.

use std::io;

use rustls::{AlertDescription, CertificateError, PeerIncompatible};

const VERSION_1: &str = "the client's certificate, or one of its chain, is not X.509 version 3: reissue it for \
    the same key with an extension, such as extendedKeyUsage=clientAuth";
const IS_CA: &str = "the client's certificate is a CA certificate: issue the client one with \
    basicConstraints=CA:FALSE";
const UNKNOWN_ISSUER: &str = "the client's certificate is not from a CA in ssl.truststore.location";
const REVOKED: &str = "the client's certificate, or one of its chain, is revoked";

/// A handshake that has failed because of the certificate that the client presented.
pub(crate) struct CertificateRejection {
    /// A label, such as `expired`.
    pub(crate) reason: &'static str,
    /// The cause and the fix, where the library's own text does not give them.
    pub(crate) explanation: Option<&'static str>,
}

/// Describes the feature of an old device that failed a rustls handshake, if OpenSSL might accept
/// that feature.
pub(super) fn legacy_cause(error: &io::Error) -> Option<&'static str> {
    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::PeerIncompatible(
            PeerIncompatible::Tls12NotOffered | PeerIncompatible::Tls12NotOfferedOrEnabled,
        ) => None,
        rustls::Error::PeerIncompatible(_) => {
            Some("only older cipher suites, such as CBC, RSA key exchange or a pre-shared key")
        }
        rustls::Error::AlertReceived(AlertDescription::RecordOverflow) => {
            Some("a need for small records")
        }
        rustls::Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => Some("a certificate that is signed with another algorithm, such as P-521"),
        _ => match CertificateRejection::of(error)?.reason {
            "not_version_3" => Some("a version 1 certificate"),
            "ca_certificate" => Some("a self-signed certificate"),
            _ => None,
        },
    }
}

impl CertificateRejection {
    /// `None` if the handshake has failed for another reason.
    pub(crate) fn of(error: &io::Error) -> Option<Self> {
        let error = error.get_ref()?.downcast_ref::<rustls::Error>()?;
        let rustls::Error::InvalidCertificate(error) = error else {
            return None;
        };
        let (reason, explanation) = match error {
            CertificateError::UnknownIssuer => ("unknown_issuer", Some(UNKNOWN_ISSUER)),
            CertificateError::Revoked => ("revoked", Some(REVOKED)),
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                ("expired", None)
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                ("not_yet_valid", None)
            }
            // rustls does not export the type of these errors, only their names.
            CertificateError::Other(other) => match other.to_string().as_str() {
                "UnsupportedCertVersion" => ("not_version_3", Some(VERSION_1)),
                "CaUsedAsEndEntity" => ("ca_certificate", Some(IS_CA)),
                _ => ("bad_certificate", None),
            },
            _ => ("bad_certificate", None),
        };
        Some(Self {
            reason,
            explanation,
        })
    }
}
