//! Fingerprints of the files that decide logins, by which nodes find out whether they agree.
//!
//! A fingerprint would let its reader test guesses of a secret, so it stays in the node's memory.
//! Only its [`comparison_tag`] goes to other nodes.

use std::path::Path;

use mainstem_config::{Secret, SecurityConfig, decode_text};
use mainstem_env::Env;
use ring::{digest, hmac};

use super::{Authenticator, secrets::read_file};
use crate::users::credential::tag;

/// The fingerprints of the login service's files, as they were at the start.
#[derive(Default)]
pub(super) struct ServiceFiles {
    headers: Option<Vec<u8>>,
    authorities: Option<Vec<u8>>,
}

/// Returns a tag of a setting's value that is equal on all nodes with that value and that cluster
/// secret. Without the secret, the tag reveals nothing of the value.
pub fn comparison_tag(secret: &Secret, cluster_id: &str, name: &str, value: &[u8]) -> u128 {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.bytes().unwrap_or_default());
    let context = format!("compared setting\0{cluster_id}\0{name}\0");
    u128::from_be_bytes(tag(&key, &[context.as_bytes(), value]))
}

/// Digests a file's lines, regardless of their order and of comments. Returns `None` for a file
/// that cannot be read, which the login service's client then reports.
async fn of_lines(env: &Env, path: Option<&Path>) -> Option<Vec<u8>> {
    let file = read_file(env, path?).await.ok()?;
    let text = decode_text(&file).ok()?;
    let mut lines: Vec<_> = text.lines().map(str::trim_ascii).collect();
    lines.retain(|line| !line.is_empty() && !line.starts_with('#'));
    lines.sort_unstable();
    let mut context = digest::Context::new(&digest::SHA256);
    for line in lines {
        context.update(line.as_bytes());
        context.update(b"\n");
    }
    Some(context.finish().as_ref().to_vec())
}

// === impl ServiceFiles ===

impl ServiceFiles {
    pub(super) async fn read(env: &Env, config: &SecurityConfig) -> Self {
        if config.http_url.is_none() {
            return Self::default();
        }
        Self {
            headers: of_lines(env, config.http_headers_file.as_deref()).await,
            authorities: of_lines(env, config.http_ca_file.as_deref()).await,
        }
    }
}

// === impl Authenticator ===

impl Authenticator {
    /// Returns a fingerprint of the contents in force of the file that the broker key `key` names,
    /// or `None` if logins use no such file. **Never show or send a fingerprint**: use its
    /// [`comparison_tag`].
    pub fn file_fingerprint(&self, key: &str) -> Option<Vec<u8>> {
        let shared = &self.0;
        match key {
            "mainstem.bootstrap.password.file" => {
                let credential = shared.passwords.bootstrap_credentials.scram.first()?;
                Some(credential.stored_key.clone())
            }
            "mainstem.auth.jwt.secret.file" => shared.tokens.as_ref()?.secret_fingerprint(),
            "sasl.oauthbearer.jwks.endpoint.url" => shared.tokens.as_ref()?.file_fingerprint(),
            "mainstem.auth.http.headers.file" => shared.service_files.headers.clone(),
            "mainstem.auth.http.ca.file" => shared.service_files.authorities.clone(),
            _ => None,
        }
    }
}
