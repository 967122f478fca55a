//! Verifies tokens, and keeps the issuer's keys up to date.

use std::{path::PathBuf, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use mainstem_broker_core::{Core, core::SecurityError};
use mainstem_config::SecurityConfig;
use mainstem_env::Env;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{
    Failure, HttpsGet,
    jwks::KeySet,
    jwt::{Expected, Jwt},
    secrets::read_file,
};

/// The shortest time between two reloads that unknown key ids cause, and the longest until a failed
/// refresh is repeated.
const RELOAD_PAUSE: Duration = Duration::from_secs(10);

/// The issuer's keys and what its tokens must say. Cheap to clone.
#[derive(Clone)]
pub(super) struct Tokens(Arc<Shared>);

struct Shared {
    source: Source,
    expected: Expected,
    keys: ArcSwap<KeySet>,
    /// Held during a reload, so that an older set never replaces a newer one.
    reloading: tokio::sync::Mutex<()>,
    /// When an unknown key id last caused a reload, and the end of that reload.
    demanded: Mutex<Option<(Duration, CancellationToken)>>,
}

struct Source {
    env: Env,
    url: String,
    https_get: HttpsGet,
}

// === impl Tokens ===

impl Tokens {
    /// `None` without a JWKS.
    pub(super) async fn load(
        env: &Env,
        config: &SecurityConfig,
        https_get: HttpsGet,
    ) -> Result<Option<Self>, SecurityError> {
        let Some(url) = &config.jwks_url else {
            return Ok(None);
        };
        let unusable = |reason| SecurityError::Unusable {
            key: "sasl.oauthbearer.jwks.endpoint.url",
            location: url.clone(),
            reason,
        };
        let (Some(issuer), [_, ..]) = (&config.token_issuer, &config.token_audiences[..]) else {
            let reason =
                "needs sasl.oauthbearer.expected.issuer and sasl.oauthbearer.expected.audience";
            return Err(unusable(reason.to_owned()));
        };
        let source = Source {
            env: env.clone(),
            url: url.clone(),
            https_get,
        };
        Ok(Some(Self(Arc::new(Shared {
            keys: ArcSwap::from_pointee(source.read().await.map_err(unusable)?),
            source,
            expected: Expected {
                issuer: issuer.clone(),
                audiences: config.token_audiences.clone(),
                user_claim: config.token_user_claim.clone(),
                clock_skew_ms: i64::from(config.token_clock_skew_s) * 1000,
            },
            reloading: tokio::sync::Mutex::default(),
            demanded: Mutex::default(),
        }))))
    }

    /// Reloads the keys regularly, until the node stops.
    pub(super) fn start_refreshing(&self, core: &Core) {
        let period = Duration::from_millis(core.config.security.jwks_refresh_ms);
        let (tokens, stop) = (self.clone(), core.stop.clone());
        core.spawn("refresh jwks", async move {
            stop.run_until_cancelled(tokens.refresh(period)).await;
        });
    }

    pub(super) fn expected(&self) -> &Expected {
        &self.0.expected
    }

    /// Returns the wall time at which a login with the token ends.
    pub(super) async fn verify(&self, token: &Jwt<'_>) -> Result<i64, Failure> {
        let verify = || token.verify_signature(&self.0.keys.load());
        match verify() {
            Err(Failure::UnknownKey) => {
                self.demand_reload().cancelled().await;
                verify()?;
            }
            verified => verified?,
        }
        token.verify_claims(&self.0.expected, self.0.source.env.wall_ms())
    }

    /// Starts a reload unless one was demanded a moment ago. The result fires when that one has ended.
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
        let (tokens, guard) = (self.clone(), ended.clone().drop_guard());
        // A task of its own: the client that caused it may leave, and others wait for it.
        env.spawn("reload jwks", async move {
            tokens.reload().await;
            drop(guard);
        });
        ended
    }

    async fn refresh(&self, period: Duration) {
        let mut pause = period;
        loop {
            self.0.source.env.sleep(pause).await;
            pause = match self.reload().await {
                true => period,
                false => period.min(RELOAD_PAUSE),
            };
        }
    }

    /// Whether it has succeeded.
    async fn reload(&self) -> bool {
        let _turn = self.0.reloading.lock().await;
        match self.0.source.read().await {
            Ok(keys) => {
                self.0.keys.store(Arc::new(keys));
                true
            }
            Err(error) => {
                let url = &self.0.source.url;
                tracing::warn!(%url, %error, "failed to reload the JWKS; keeping the old keys");
                false
            }
        }
    }
}

// === impl Source ===

impl Source {
    async fn read(&self) -> Result<KeySet, String> {
        match self.url.strip_prefix("file:") {
            Some(rest) => {
                let path = file_path(rest).ok_or("expected file:PATH or file:///PATH")?;
                KeySet::parse(&read_file(&self.env, &path).await?)
            }
            None => KeySet::parse(&(self.https_get)(self.url.clone()).await?),
        }
    }
}

/// The path in what follows `file:` (RFC 8089). It may also be relative.
fn file_path(url: &str) -> Option<PathBuf> {
    let path = match url.strip_prefix("//") {
        Some(rest) => Some(rest.strip_prefix("localhost").unwrap_or(rest))
            .filter(|path| path.starts_with('/'))?,
        None => url,
    };
    let mut parts = path.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok().map(PathBuf::from)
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
        for url in ["//host/k", "//localhost2/k", "/a%2", "/a%zz"] {
            assert_eq!(file_path(url), None, "{url}");
        }
    }
}
