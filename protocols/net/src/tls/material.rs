//! The last good contents of the TLS files. A reload replaces the contents of each file separately,
//! so a bad file does not hold up the others. Loading and reloading block.

use std::sync::Arc;

use mainstem_env::Env;
use rustls::pki_types::CertificateDer;

use super::{
    TlsError, TlsFiles,
    configs::{Configs, Fingerprint, Servers},
    legacy::{Contexts, PreSharedKeys},
    revocation::{Crls, Revocations},
    snapshot::{CRL, Identity, PSK_FILE, Served, Snapshot, TRUSTSTORE},
    ticketer::{digest_of_set, trust_digest},
};

/// The parsed contents of the TLS files that are in force.
pub(super) struct Material {
    env: Env,
    files: TlsFiles,
    identity: Option<Identity>,
    keys: PreSharedKeys,
    trust: Vec<CertificateDer<'static>>,
    crls: Crls,
    /// Digests of the identity, the truststore, the CRL and the pre-shared keys as they were last read, good or bad.
    seen: [u64; 4],
    /// The error of the last reload, for each of the four parts in `seen`.
    errors: [Option<String>; 4],
}

impl Material {
    pub(super) fn load(env: Env, files: TlsFiles) -> Result<Self, TlsError> {
        let snapshot = Snapshot::read(&env, &files);
        let identity = snapshot.identity()?;
        let trust = snapshot.trust()?;
        let material = Self {
            crls: snapshot.crls(&trust)?,
            keys: snapshot.keys()?,
            seen: snapshot.digests(),
            errors: Default::default(),
            env,
            files,
            identity,
            trust,
        };
        material.warn_of_identity();
        Ok(material)
    }

    /// Lists the problems of all files, whereas [`Self::load`] stops at the first.
    pub(super) fn problems(env: &Env, files: &TlsFiles) -> Vec<TlsError> {
        let snapshot = Snapshot::read(env, files);
        let trust = snapshot.trust();
        let authorities = trust.as_ref().map_or(&[][..], |trust| trust.as_slice());
        let crls = snapshot.crls(authorities);
        [
            snapshot.identity().err(),
            trust.err(),
            crls.err(),
            snapshot.keys().err(),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// Reloads each file that has changed, or every file if `is_forced`. A bad file is skipped.
    /// Returns whether any file was applied.
    pub(super) fn reload(&mut self, is_forced: bool) -> bool {
        let snapshot = Snapshot::read(&self.env, &self.files);
        let seen = std::mem::replace(&mut self.seen, snapshot.digests());
        let [identity, trust, crl, keys] =
            [0, 1, 2, 3].map(|at| is_forced || seen[at] != self.seen[at]);

        let [identity_error, trust_error, crl_error, keys_error] = &mut self.errors;
        let took_identity = identity
            && self.files.keystore.is_some()
            && replace(&mut self.identity, snapshot.identity(), identity_error);
        let took_trust = trust
            && self.files.truststore.is_some()
            && replace(&mut self.trust, snapshot.trust(), trust_error);
        // A CRL that was rejected may belong to a CA that has only now arrived.
        let took_crls = (crl || took_trust)
            && self.files.crl.is_some()
            && (replace(&mut self.crls, snapshot.crls(&self.trust), crl_error)
                || snapshot.add_good_crls(&mut self.crls, &self.trust));
        let took_keys =
            keys && snapshot.has_psk_file() && replace(&mut self.keys, snapshot.keys(), keys_error);

        if took_identity {
            self.warn_of_identity();
        }
        took_identity || took_trust || took_crls || took_keys
    }

    /// Whether the last reload of every file succeeded.
    pub(super) fn is_current(&self) -> bool {
        self.errors.iter().all(Option::is_none)
    }

    /// The errors of the last reload of the files that decide who gets in.
    pub(super) fn rejected_files(&self) -> Vec<String> {
        let [_identity, others @ ..] = &self.errors;
        others.iter().flatten().cloned().collect()
    }

    /// Describes a failed reload of the keystore, and an expired certificate in force.
    pub(super) fn keystore_faults(&self) -> Vec<String> {
        let [error, ..] = &self.errors;
        let failed = error
            .iter()
            .map(|error| format!("failed to reload {error}"));
        let expired = match &self.files.keystore {
            Some(path) if self.expires_in_s() < 0 => Some(format!(
                "a certificate of {} has expired, so clients reject the node; see `mainstem cert renew --help`",
                path.display()
            )),
            _ => None,
        };
        failed.chain(expired).collect()
    }

    fn fingerprints(&self) -> Vec<Fingerprint> {
        let files = &self.files;
        let psk_file = files.openssl.as_ref().and_then(|tls| tls.psk_file.as_ref());
        let all = [
            (
                TRUSTSTORE,
                files.truststore.as_ref(),
                digest_of_set(&self.trust),
            ),
            (CRL, files.crl.as_ref(), self.crls.digest_of_entries()),
            (PSK_FILE, psk_file, self.keys.digest()),
        ];
        let present = all.into_iter().filter_map(|(role, path, digest)| {
            let path = path?.clone();
            Some(Fingerprint { role, path, digest })
        });
        present.collect()
    }

    pub(super) fn has_certificate(&self) -> bool {
        self.identity.is_some()
    }

    pub(super) fn expires_in_s(&self) -> i64 {
        let expires_s = self
            .identity
            .as_ref()
            .map_or(0, |identity| identity.expires_s);
        expires_s - self.env.host_wall_ms() / 1000
    }

    /// Warns of a version 1 or expired certificate. Such a certificate is still served, because
    /// clients decide whether to accept it, and a node that fails to start helps no client.
    fn warn_of_identity(&self) {
        let (Some(keystore), Some(identity)) = (&self.files.keystore, &self.identity) else {
            return;
        };
        let keystore = keystore.display();
        if identity.is_version_1 {
            tracing::warn!(
                %keystore,
                "the node's certificate is X.509 version 1, which many clients and the mainstem \
                 commands reject: reissue it with a subjectAltName"
            );
        }
        if self.expires_in_s() < 0 {
            tracing::warn!(%keystore, "a certificate of the keystore has expired");
        }
    }

    pub(super) fn configs(&self) -> Result<Configs, TlsError> {
        let truststore = &self.trust;
        let revocations = Arc::new(Revocations::new(self.crls.clone(), truststore));
        let served = self.identity.as_ref().map(|identity| &identity.served);
        let servers = match (&self.files.openssl, served) {
            (Some(options), _) => {
                let certified = match served {
                    Some(Served::Openssl(certified)) => Some(certified),
                    _ => None,
                };
                let contexts =
                    Contexts::new(options, certified, &self.keys, truststore, &revocations)?;
                Servers::Openssl(Arc::new(contexts))
            }
            (None, Some(Served::Rustls(key))) => {
                Servers::rustls(&self.env, key, truststore, &revocations)?
            }
            (None, _) => {
                return Err(rustls::Error::General("there is no keystore".to_owned()).into());
            }
        };

        Ok(Configs {
            servers,
            revocations,
            trust_digest: trust_digest(truststore, &self.crls.digest),
            fingerprints: self.fingerprints(),
            chain: match served {
                Some(Served::Rustls(key)) => key.cert.clone(),
                Some(Served::Openssl(certified)) => certified.chain.clone(),
                None => Vec::new(),
            },
        })
    }
}

/// Replaces `current` if `loaded` is good, and otherwise logs the error. Returns whether `loaded`
/// was good.
fn replace<T>(
    current: &mut T,
    loaded: Result<T, TlsError>,
    last_error: &mut Option<String>,
) -> bool {
    let replaced = loaded.map(|loaded| *current = loaded).inspect_err(|error| {
        tracing::error!(%error, "failed to reload a TLS file; its previous contents stay in force");
    });
    *last_error = replaced.err().map(|error| error.to_string());
    last_error.is_none()
}
