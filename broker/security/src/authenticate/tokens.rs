//! Verifies tokens, and keeps the issuer's keys up to date.
//!
//! A JWKS file is read at startup, which fails if the file has no usable key. A JWKS server is
//! asked in the background, so that the start does not depend on the server. Any set that can be
//! parsed replaces the keys.
//!
//! A token that no key verifies reloads the set. Until the node has keys, it answers tokens as a
//! busy server does. A server's redirects are followed, but never from HTTPS to HTTP.

use std::{path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use mainstem_broker_core::{Core, core::SecurityError};
use mainstem_config::SecurityConfig;
use mainstem_env::Env;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use ring::hmac;
use tokio_util::sync::CancellationToken;

use super::{
    Failure, HttpsGet,
    jwks::{KeySet, KeySetError, KeySetProblem},
    jwt::{Expected, Jwt},
    secrets::{SecretError, jwt_secret, read_file},
};

/// The shortest interval between reloads caused by tokens with unknown keys. Also the longest pause
/// before a failed refresh is retried.
const RELOAD_PAUSE: Duration = Duration::from_secs(10);
/// The longest time between two reads of a file.
const FILE_PERIOD: Duration = Duration::from_secs(1);

/// The issuer's keys and the claims that tokens must have. Cheap to clone.
#[derive(Clone)]
pub(super) struct Tokens(Arc<TokensShared>);

struct TokensShared {
    source: Source,
    expected: Expected,
    /// The key of HS256.
    secret: Option<hmac::Key>,
    /// Empty until a set has been read.
    keys: ArcSwapOption<KeySet>,
    /// Cancelled once there are keys, or the first attempt to load keys has failed.
    attempted: CancellationToken,
    /// The document or the error text of the last reload, so that only changes are parsed and logged.
    /// Held during a reload, so that an older set never replaces a newer one.
    last: tokio::sync::Mutex<Option<Result<Bytes, String>>>,
    /// The time of the last reload caused by an unknown key, and a token that is cancelled when
    /// that reload ends.
    demanded: Mutex<Option<(Duration, CancellationToken)>>,
}

struct Source {
    env: Env,
    /// Empty without a JWKS.
    url: String,
    https_get: HttpsGet,
}

/// The reason why the keys cannot be loaded from the JWKS URL.
#[derive(Debug, thiserror::Error)]
enum JwksError {
    #[error("needs sasl.oauthbearer.expected.issuer and sasl.oauthbearer.expected.audience")]
    NoExpectedClaims,
    #[error("expected file:PATH or file:///PATH")]
    FileUrl,
    #[error(transparent)]
    File(#[from] SecretError),
    /// The text comes from [`HttpsGet`].
    #[error("{0}")]
    Download(String),
    #[error(transparent)]
    Document(#[from] KeySetError),
    #[error(transparent)]
    NoUsableKey(KeySetProblem),
}

// === impl Tokens ===

impl Tokens {
    /// Loads the token settings. Returns `None` if there is neither a JWKS nor a secret.
    pub(super) async fn load(
        env: &Env,
        config: &SecurityConfig,
        https_get: HttpsGet,
    ) -> Result<Option<Self>, SecurityError> {
        if !config.has_tokens() {
            return Ok(None);
        }

        let url = config.jwks_url.clone().unwrap_or_default();
        let unusable = |error: JwksError| SecurityError::Unusable {
            key: "sasl.oauthbearer.jwks.endpoint.url",
            location: url.clone(),
            reason: error.to_string(),
        };
        if !url.is_empty() && (config.token_issuer.is_none() || config.token_audiences.is_empty()) {
            return Err(unusable(JwksError::NoExpectedClaims));
        }

        let source = Source {
            env: env.clone(),
            url: url.clone(),
            https_get,
        };
        let keys = ArcSwapOption::empty();
        let attempted = CancellationToken::new();
        if source.is_file() {
            let document = source.read().await.map_err(unusable)?;
            let set = KeySet::parse(&document).map_err(|error| unusable(error.into()))?;
            if let (0, Some(problem)) = (set.count(), set.problem()) {
                return Err(unusable(JwksError::NoUsableKey(problem)));
            }
            keys.store(Some(Arc::new(set)));
            attempted.cancel();
        }

        Ok(Some(Self(Arc::new(TokensShared {
            keys,
            attempted,
            source,
            secret: jwt_secret(env, config).await?,
            expected: Expected {
                issuer: config.token_issuer.clone(),
                audiences: config.token_audiences.clone(),
                user_claim: config.token_user_claim.clone(),
                clock_skew_ms: i64::from(config.token_clock_skew_s) * 1000,
            },
            last: tokio::sync::Mutex::default(),
            demanded: Mutex::default(),
        }))))
    }

    /// Loads the keys at once and then regularly, until the node stops.
    pub(super) fn start_refreshing(&self, core: &Core) {
        if self.0.source.url.is_empty() {
            return;
        }
        let mut period = Duration::from_millis(core.config.security.jwks_refresh_ms);
        if self.0.source.is_file() {
            period = period.min(FILE_PERIOD);
        }
        let tokens = self.clone();
        let stop = core.stop.clone();
        core.spawn("refresh jwks", async move {
            stop.run_until_cancelled(tokens.refresh(period)).await;
            tokens.0.attempted.cancel();
        });
    }

    pub(super) fn expected(&self) -> &Expected {
        &self.0.expected
    }

    pub(super) fn secret_fingerprint(&self) -> Option<Vec<u8>> {
        let tag = hmac::sign(self.0.secret.as_ref()?, b"fingerprint");
        Some(tag.as_ref().to_vec())
    }

    /// Returns the keys in force of a JWKS file. The keys of a server have no fingerprint, because
    /// each node refreshes them at its own time.
    pub(super) fn file_fingerprint(&self) -> Option<Vec<u8>> {
        let keys = self.0.keys.load_full()?;
        self.0.source.is_file().then(|| keys.fingerprint())
    }

    /// Verifies a token, and returns the wall time at which the login ends.
    pub(super) async fn verify(&self, token: &Jwt<'_>) -> Result<i64, Failure> {
        match &self.0.secret {
            Some(secret) if token.is_hs256() || self.0.source.url.is_empty() => {
                token.verify_mac(secret)?
            }
            _ => self.verify_by_keys(token).await?,
        }
        token.verify_claims(&self.0.expected, self.0.source.env.host_wall_ms())
    }

    async fn verify_by_keys(&self, token: &Jwt<'_>) -> Result<(), Failure> {
        self.0.attempted.cancelled().await;
        let verify =
            |keys: Option<&KeySet>| token.verify_signature(keys.ok_or(Failure::JwksNotLoaded)?);
        let keys = self.0.keys.load_full();
        match verify(keys.as_deref()) {
            // A bad signature also causes a reload, because a new key may have an old id or none.
            Err(
                failure @ (Failure::JwksNotLoaded | Failure::UnknownKey | Failure::BadSignature),
            ) => {
                self.demand_reload().cancelled().await;
                let new = self.0.keys.load_full();
                if new.as_ref().map(Arc::as_ptr) == keys.as_ref().map(Arc::as_ptr) {
                    return Err(failure);
                }
                verify(new.as_deref())
            }
            verified => verified,
        }
    }

    /// Starts a reload, unless a recent one was already demanded. Returns a token that is cancelled
    /// when the reload has ended.
    fn demand_reload(&self) -> CancellationToken {
        let env = &self.0.source.env;
        let mut demanded = self.0.demanded.lock();
        if let Some((at, ended)) = &*demanded
            && (env.now() < *at + RELOAD_PAUSE || !ended.is_cancelled())
        {
            return ended.clone();
        }
        let ended = CancellationToken::new();
        *demanded = Some((env.now(), ended.clone()));
        let tokens = self.clone();
        let guard = ended.clone().drop_guard();
        // The reload runs in its own task, because the client that caused it may leave while other
        // clients wait.
        env.spawn("reload jwks", async move {
            tokens.reload().await;
            drop(guard);
        });
        ended
    }

    async fn refresh(&self, period: Duration) {
        loop {
            let pause = if self.reload().await {
                period
            } else {
                period.min(RELOAD_PAUSE)
            };
            self.0.attempted.cancel();
            self.0.source.env.sleep(pause).await;
        }
    }

    /// Reloads the keys. Returns whether the reload succeeded and the set has a usable key.
    async fn reload(&self) -> bool {
        let mut last = self.0.last.lock().await;
        let mut outcome = self
            .0
            .source
            .read()
            .await
            .map_err(|error| error.to_string());
        if let Ok(document) = &outcome
            && last.as_ref() != Some(&outcome)
            && let Err(error) = self.replace_keys(document)
        {
            outcome = Err(error.to_string());
        }

        let url = self.0.source.shown();
        let keys = self.0.keys.load_full();
        if let Err(error) = &outcome
            && last.as_ref() != Some(&outcome)
        {
            if keys.is_some() {
                tracing::warn!(%url, %error, "failed to reload the JWKS; keeping the old keys");
            } else {
                tracing::warn!(%url, %error, "failed to load the JWKS; no token logs in until a retry succeeds");
            }
        }

        last.insert(outcome).is_ok() && keys.is_some_and(|keys| keys.count() > 0)
    }

    fn replace_keys(&self, document: &[u8]) -> Result<(), KeySetError> {
        let set = Arc::new(KeySet::parse(document)?);
        self.0.keys.store(Some(set.clone()));
        let url = self.0.source.shown();
        let keys = set.count();
        match set.problem() {
            Some(problem) => {
                tracing::warn!(%url, keys, problem = problem.to_string(), "loaded the JWKS, with a problem")
            }
            None => tracing::info!(%url, keys, "loaded the JWKS"),
        }
        Ok(())
    }
}

// === impl Source ===

impl Source {
    fn is_file(&self) -> bool {
        self.url.starts_with("file:")
    }

    /// The URL for the log, without the query, which can hold a secret.
    fn shown(&self) -> &str {
        self.url.split('?').next().unwrap_or_default()
    }

    async fn read(&self) -> Result<Bytes, JwksError> {
        match self.url.strip_prefix("file:") {
            Some(rest) => {
                let path = file_path(rest).ok_or(JwksError::FileUrl)?;
                let file = read_file(&self.env, &path).await?;
                Ok(Bytes::copy_from_slice(&file))
            }
            None => (self.https_get)(self.url.clone())
                .await
                .map_err(JwksError::Download),
        }
    }
}

/// Extracts the path from the text after `file:` (RFC 8089). The path may be relative.
fn file_path(url: &str) -> Option<PathBuf> {
    let path = match url.strip_prefix("//") {
        Some(rest) => Some(rest.strip_prefix("localhost").unwrap_or(rest))
            .filter(|path| path.starts_with('/'))?,
        None => url,
    };
    let path = percent_decode_str(path).decode_utf8().ok()?;
    Some(PathBuf::from(path.into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_url_names_a_local_path() {
        for url in ["/a b/k", "/a%20b/k", "///a%20b/k", "//localhost/a%20b/k"] {
            assert_eq!(file_path(url), Some(PathBuf::from("/a b/k")), "{url}");
        }
        assert_eq!(file_path("keys.json"), Some(PathBuf::from("keys.json")));
        for url in ["//host/k", "//localhost2/k", "/a%ff"] {
            assert_eq!(file_path(url), None, "{url}");
        }
    }
}
