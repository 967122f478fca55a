//! Tells whether clients that connect to a host name accept the node's certificate.

use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, parse_x509_certificate};

use super::Tls;

/// Whether the common name matches `host`. Java and OpenSSL fall back on it if a certificate has no
/// DNS name.
fn has_common_name(certificate: &X509Certificate<'_>, host: &str) -> bool {
    let is_dns_name = |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(_));
    if let Ok(Some(names)) = certificate.subject_alternative_name()
        && names.value.general_names.iter().any(is_dns_name)
    {
        return false;
    }

    let wildcard = host.split_once('.').map(|(_, rest)| format!("*.{rest}"));
    certificate
        .subject()
        .iter_common_name()
        .filter_map(|name| name.as_str().ok())
        .any(|name| {
            name.eq_ignore_ascii_case(host)
                || wildcard
                    .as_ref()
                    .is_some_and(|wildcard| name.eq_ignore_ascii_case(wildcard))
        })
}

/// Whether a certificate is valid for `host`. Returns `None` if either cannot be parsed.
fn has_name(der: &CertificateDer<'_>, host: &str) -> Option<bool> {
    let host = host.trim_end_matches('.');
    let name = ServerName::try_from(host).ok()?;
    if verify_server_name(&ParsedCertificate::try_from(der).ok()?, &name).is_ok() {
        return Some(true);
    }

    let (_, certificate) = parse_x509_certificate(der).ok()?;
    Some(matches!(name, ServerName::DnsName(_)) && has_common_name(&certificate, host))
}

impl Tls {
    /// Whether clients that connect to `host`, a name or an IP address, reject the certificate in
    /// force because it lacks that name.
    pub fn lacks_name(&self, host: &str) -> bool {
        let configs = self.0.configs.load();
        let own = configs.chain.first();
        own.and_then(|own| has_name(own, host)) == Some(false)
    }

    /// Returns the common name of the CA that has issued the certificate in force.
    pub fn issuer_name(&self) -> Option<String> {
        let configs = self.0.configs.load();
        let (_, certificate) = parse_x509_certificate(configs.chain.first()?).ok()?;
        let name = certificate.issuer().iter_common_name().next()?;
        name.as_str().ok().map(str::to_owned)
    }
}
