//! Revokes client certificates by their name.
//!
//! A CRL needs the CA's key, each certificate's serial number, and a file on every node. Here the
//! metadata holds a name instead, and every certificate with that name is rejected, whichever CA
//! has signed it. The exceptions are the certificates that were recorded since the revocation.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mainstem_broker_core::{Caller, Core, ErrorCode, rights::op};
use mainstem_metadata::{
    Command,
    security::{Reissued, SecurityState},
};

use crate::{AdminError, Audit, check_may_change, users::check_name};

/// A name that a connection's certificate has, and the SHA-256 of that certificate. The digest is
/// `None` if a proxy has ended TLS and reports only the name.
pub type CertifiedName = (String, Option<[u8; 32]>);

/// Changes the cluster's revocations. Cheap to clone.
#[derive(Clone)]
pub struct Revocations {
    core: Arc<Core>,
    audit: Audit,
}

/// Whether any of `names` is revoked, and its certificate was not recorded since.
pub fn is_certificate_revoked(state: &SecurityState, names: &[CertifiedName]) -> bool {
    names.iter().any(|(name, digest)| {
        let is_recorded = |digest| state.reissued.contains(&reissued(name, digest));
        state.revoked_names.contains(name) && !digest.is_some_and(is_recorded)
    })
}

fn reissued(name: &str, digest: [u8; 32]) -> Reissued {
    Reissued {
        name: name.to_owned(),
        fingerprint: STANDARD.encode(digest),
    }
}

// === impl Revocations ===

impl Revocations {
    pub(crate) fn new(core: &Arc<Core>, audit: &Audit) -> Self {
        Self {
            core: core.clone(),
            audit: audit.clone(),
        }
    }

    /// Revokes all certificates of `name`, including those that were recorded so far.
    ///
    /// # Errors
    /// The name is invalid, or the caller may not change that user.
    pub async fn revoke(&self, caller: &Caller, name: &str) -> Result<(), AdminError> {
        let invalid = |message: String| AdminError::new(ErrorCode::InvalidRequest, message);
        let _permit = self.core.rights(caller).cluster(op::Alter)?;
        check_name(name).map_err(|error| invalid(error.to_string()))?;
        check_may_change(&self.core.config.security, &self.audit, caller, name)?;
        let command = Command::AlterRevocations {
            revoke: vec![name.to_owned()],
            record: Vec::new(),
        };
        self.core.metadata.propose(command).await?;
        self.audit.changed(caller, "revoke-certificates", &name);
        Ok(())
    }

    /// Exempts a new certificate from the revocations of its `names`. Returns `false`, and stores
    /// nothing, if none of the names is revoked.
    ///
    /// # Errors
    /// The caller may not change the user of a revoked name, or too many certificates are recorded.
    pub async fn record(
        &self,
        caller: &Caller,
        names: &[CertifiedName],
    ) -> Result<bool, AdminError> {
        let _permit = self.core.rights(caller).cluster(op::Alter)?;

        // A name may just have been revoked at another node.
        self.core.metadata.barrier().await?;
        let image = self.core.image();

        let mut record = Vec::new();
        for (name, digest) in names {
            if image.security.revoked_names.contains(name) {
                check_may_change(&self.core.config.security, &self.audit, caller, name)?;
                record.extend(digest.map(|digest| reissued(name, digest)));
            }
        }
        if record.is_empty() {
            return Ok(false);
        }

        let command = Command::AlterRevocations {
            revoke: Vec::new(),
            record: record.clone(),
        };
        self.core.metadata.propose(command).await?;

        for Reissued { name, fingerprint } in record {
            let certificate = format!("{name} with the SHA-256 {fingerprint}");
            self.audit
                .changed(caller, "record-certificate", &certificate);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revoked_name_is_accepted_only_with_a_certificate_that_is_recorded_for_it() {
        let mut state = SecurityState::default();
        state.revoked_names.extend(["a", "b"].map(str::to_owned));
        state.reissued.insert(reissued("a", [1; 32]));
        for (names, digest, is_revoked) in [
            ("a", Some([1; 32]), false),
            ("a", Some([2; 32]), true),
            ("a", None, true),
            ("b", Some([1; 32]), true),
            ("c", None, false),
            ("c a", Some([2; 32]), true),
        ] {
            let names = Vec::from_iter(names.split(' ').map(|name| (name.to_owned(), digest)));
            let found = is_certificate_revoked(&state, &names);
            assert_eq!(found, is_revoked, "{names:?}");
        }
    }
}
