//! The names by which an operator can revoke a client certificate.
//!
//! The login rejects such a certificate, because only the broker knows the revoked names. But a
//! device that has since got a new certificate would resume its old session, and be rejected every
//! time. So the owner of the listeners also keeps rustls from resuming those sessions.

use super::{CertificateSubject, PrincipalMapper, Tls, subject};

/// A name that a connection's certificate has, and the SHA-256 of that certificate. The digest is
/// `None` if a proxy has ended TLS and reports only the name.
pub type CertifiedName = (String, Option<[u8; 32]>);

/// Decides whether the certificate with these names is revoked.
pub(super) type IsRevoked = Box<dyn Fn(&[CertifiedName]) -> bool + Send + Sync>;

// === impl CertificateSubject ===

impl CertificateSubject {
    /// The names of this certificate: the `user` that the mapping rules give it, and its common name.
    pub(crate) fn certified_names(&self, user: Option<String>) -> Vec<CertifiedName> {
        let mut names = Vec::from_iter(user.into_iter().chain(self.common_name.clone()));
        names.dedup();
        let digest = Some(self.fingerprint);
        names.into_iter().map(|name| (name, digest)).collect()
    }
}

// === impl PrincipalMapper ===

impl PrincipalMapper {
    /// The names that the certificate `der` has under these rules. `None` if it cannot be parsed.
    pub fn certified_names(&self, der: &[u8]) -> Option<Vec<CertifiedName>> {
        let subject = subject::of_certificate(der)?;
        Some(subject.certified_names(self.user_of(der, &subject.name)))
    }
}

// === impl Tls ===

impl Tls {
    /// Gives a full handshake to each client whose session has a certificate for which `is_revoked`
    /// holds. Only the first call has an effect, and none on the provider `openssl`.
    pub fn resume_unless(
        &self,
        is_revoked: impl Fn(&[CertifiedName]) -> bool + Send + Sync + 'static,
    ) {
        self.0.is_revoked.get_or_init(|| Box::new(is_revoked));
    }

    /// Whether the client certificate `der` is revoked by its name.
    pub(super) fn is_revoked(&self, der: &[u8]) -> bool {
        self.0.is_revoked.get().is_some_and(|is_revoked| {
            let names = self.0.mapper.certified_names(der);
            names.is_none_or(|names| is_revoked(&names))
        })
    }
}
