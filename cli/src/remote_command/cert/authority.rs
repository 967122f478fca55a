//! The CA that `mainstem init` has created beside the configuration file.

use std::path::Path;

use mainstem_process::advertised_names::INIT_CA_NAME;
use rcgen::{CertificateParams, Issuer, KeyPair, PublicKeyData, date_time_ymd};
use rustls::pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, parse_x509_certificate};

use super::files::BYTES_MAX;
use crate::remote_command::{CommandError, input};

/// A CA with its key.
pub(super) struct Authority {
    pub(super) certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    /// The end of the CA's validity, in seconds since the Unix epoch.
    not_after_s: u64,
}

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CommandError> {
    let parsed = parse_x509_certificate(der).map(|(_, certificate)| certificate);
    parsed.map_err(|_| CommandError::rejected("a certificate is malformed"))
}

/// Whether the CA with the certificate `ca` has signed `certificate`.
pub(super) fn has_signed(ca: &[u8], certificate: &X509Certificate<'_>) -> bool {
    parse(ca).is_ok_and(|ca| certificate.verify_signature(Some(ca.public_key())).is_ok())
}

/// Reads the certificates of `ca.pem` beside the configuration file.
pub(super) fn certificates(
    config_file: &Path,
) -> Result<Vec<CertificateDer<'static>>, CommandError> {
    input::certificates(&config_file.with_file_name("ca.pem"))
}

// === impl Authority ===

impl Authority {
    /// Loads the CA. Each error ends with `advice`, which says what to do without this CA.
    pub(super) fn load(config_file: &Path, advice: &str) -> Result<Self, CommandError> {
        Self::read(config_file)
            .map_err(|error| CommandError::rejected(format!("{error}. {advice}")))
    }

    fn read(config_file: &Path) -> Result<Self, CommandError> {
        let path = config_file.with_file_name("ca.key");
        let foreign = || {
            CommandError::file(
                &path,
                "not the key of a CA that `mainstem init` has put into ca.pem",
            )
        };
        let bytes = input::read(&path, BYTES_MAX)?;
        let text = mainstem_config::decode_text(&bytes).map_err(|_| foreign())?;
        let key = KeyPair::from_pem(&text).map_err(|_| foreign())?;

        for certificate in certificates(config_file)? {
            let parsed = parse(&certificate)?;
            let mut names = parsed.subject().iter_common_name();
            let is_ours = names.any(|name| {
                name.as_str()
                    .is_ok_and(|name| name.starts_with(INIT_CA_NAME))
            });
            if is_ours && parsed.public_key().raw == key.subject_public_key_info() {
                return Ok(Self {
                    issuer: Issuer::from_ca_cert_der(&certificate, key)?,
                    not_after_s: parsed.validity().not_after.timestamp().unsigned_abs(),
                    certificate: certificate.clone(),
                });
            }
        }

        Err(foreign())
    }

    /// Signs a certificate for `key`, which expires with the CA at the latest.
    pub(super) fn sign(
        &self,
        mut parameters: CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<CertificateDer<'static>, CommandError> {
        let end = date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(self.not_after_s);
        parameters.not_after = parameters.not_after.min(end);
        Ok(parameters.signed_by(key, &self.issuer)?.der().clone())
    }
}
