//! The requests and responses for checking, recording and revoking client certificates.

use serde::{Deserialize, Serialize};

/// The body of `GET /certificates/check`.
#[derive(Serialize, Deserialize)]
pub struct Checked {
    /// The obstacles to a login under the intended name that need no other certificate.
    pub warnings: Vec<String>,
}

/// An item of the response of `GET /certificates/revoked`.
#[derive(Serialize, Deserialize)]
pub struct RevokedName {
    pub name: String,
    /// The number of certificates that were recorded since the revocation, and are accepted.
    pub reissued: usize,
}

/// The body of `POST /certificates/revoke`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RevokeCertificates {
    pub name: String,
}

/// The response of `POST /certificates/revoke`.
#[derive(Serialize, Deserialize)]
pub struct CertificatesRevoked {
    pub name: String,
    pub warnings: Vec<String>,
}

/// The body of `POST /certificates/record`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordCertificate {
    /// The certificate's DER, in Base64.
    pub certificate: String,
}

/// The response of `POST /certificates/record`.
#[derive(Serialize, Deserialize)]
pub struct CertificateRecorded {
    /// Whether a name of the certificate is revoked. Otherwise nothing was stored.
    pub recorded: bool,
    pub warnings: Vec<String>,
}
