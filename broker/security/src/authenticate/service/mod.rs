//! Asks the operator's login service about the password of a user that is not stored.
//!
//! ```text
//! request ─► cache ─► bounded queue ─► one of max.requests calls ─► answer ─► cache
//! ```
//!
//! Only valid answers are cached. The checks of stored users share nothing with this module, so a
//! service that hangs does not delay them.
//!
//! A call follows no redirect, uses no proxy, and is repeated once if a kept connection fails.

mod answer;
mod cache;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::{BrokerError, Caller, Core, Protocol};
use mainstem_env::{BoxFuture, metric};
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge};
use ring::hmac;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use zeroize::Zeroizing;

pub use self::answer::ANSWER_BYTES_MAX;
pub(super) use self::answer::Answer;
use self::{
    answer::AnswerError,
    cache::{Cache, Key},
};
use super::{Failure, rights::check_prefixes};

/// The maximum number of logins that wait for a call.
const WAITING_MAX: usize = 10_000;
/// The maximum total size of the waiting requests.
const WAITING_BYTES_MAX: usize = 32 << 20;
/// The share of the login timeout within which a login is answered, so that the client learns why
/// the login failed.
const LOGIN_TIME_SHARE: f64 = 0.9;
/// The share of the login timeout for which a login may wait in the queue. Under overload, every
/// turn would otherwise go to a login that has no time left for the call.
const WAIT_TIME_SHARE: f64 = 0.7;
const DURATION_BUCKETS_S: [f64; 10] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0];

/// A function that posts JSON to the login service, and returns the status and at most
/// [`ANSWER_BYTES_MAX`] of the body. Dropping the future ends the call. The error is
/// human-readable, and quotes neither body.
pub type HttpsPost =
    Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<(u16, Bytes), String>> + Send + Sync>;

/// The reason why a call to the login service has no answer.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServiceError {
    #[error("{}", .0.error())]
    NoTurn(Failure),
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// The text comes from [`HttpsPost`].
    #[error("{0}")]
    Request(String),
    #[error(transparent)]
    Response(AnswerError),
}

/// The names in a verified client certificate.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct CertificateNames<'a> {
    /// The subject, in the form of RFC 2253.
    #[serde(rename = "cert_subject")]
    pub subject: &'a str,
    /// The first common name.
    #[serde(rename = "cert_common_name", skip_serializing_if = "Option::is_none")]
    pub common_name: Option<&'a str>,
}

/// The credentials that a client has sent for a login with a password.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) caller: &'a Caller,
    pub(super) name: &'a str,
    pub(super) password: &'a [u8],
    pub(super) certificate: Option<CertificateNames<'a>>,
}

/// The JSON body of a request. The keys are the names of EMQX's placeholders.
#[derive(Serialize)]
struct Request<'a> {
    clientid: &'a str,
    username: &'a str,
    password: &'a str,
    peerhost: String,
    protocol: &'a str,
    #[serde(flatten)]
    certificate: Option<CertificateNames<'a>>,
}

/// The login service. Cheap to clone.
#[derive(Clone)]
pub(super) struct Service(Arc<LoginServiceShared>);

struct LoginServiceShared {
    core: Arc<Core>,
    post: HttpsPost,
    /// A random key for the cache keys, which is never stored.
    key: hmac::Key,
    /// The cached allows. Denials have a separate cache, so that a flood of denials evicts no valid
    /// device.
    allowed: Mutex<Cache>,
    denied: Mutex<Cache>,
    /// A permit for each byte that may wait.
    room: Semaphore,
    calls: Arc<Semaphore>,
    metrics: Metrics,
}

struct Metrics {
    requests: IntCounterVec,
    duration: Histogram,
    cache_hits: IntCounter,
    waiting: IntGauge,
}

/// A guard that counts a login in the queue gauge until dropped.
struct Waiting<'a>(&'a IntGauge);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

// === impl Attempt ===

impl Attempt<'_> {
    /// Builds the request body. A password that is not UTF-8 is rejected, because JSON carries only
    /// text, and replacing bytes would make two passwords equal.
    pub(super) fn request(&self) -> Result<Bytes, Failure> {
        let request = Request {
            clientid: &self.caller.client_id,
            username: self.name,
            password: std::str::from_utf8(self.password).map_err(|_| Failure::BadPassword)?,
            peerhost: self.caller.address.ip().to_canonical().to_string(),
            protocol: self.caller.protocol.name(),
            certificate: self.certificate,
        };
        let json = serde_json::to_vec(&request).map_err(|_| Failure::Malformed)?;
        Ok(Bytes::from_owner(Zeroizing::new(json)))
    }
}

// === impl Metrics ===

impl Metrics {
    fn register(core: &Core) -> Result<Self, BrokerError> {
        let metrics = Self {
            requests: metric!(core.registry,
                IntCounterVec "mainstem_auth_http_requests_total" ["result"],
                "Calls of the login service, by result: allow, deny, error or timeout."
            )?,
            duration: metric!(core.registry,
                Histogram "mainstem_auth_http_request_duration_seconds",
                "How long calls of the login service took, without their wait in the queue.",
                buckets = DURATION_BUCKETS_S
            )?,
            cache_hits: metric!(core.registry, IntCounter "mainstem_auth_http_cache_hits_total",
                "Logins that a cached answer of the login service decided."
            )?,
            waiting: metric!(core.registry, IntGauge "mainstem_auth_http_queue",
                "Logins that wait for their turn to call the login service."
            )?,
        };
        for result in ["allow", "deny", "error", "timeout"] {
            metrics.requests.with_label_values(&[result]);
        }
        Ok(metrics)
    }
}

// === impl Service ===

impl Service {
    /// Creates the client. No call is made before the first login, so the node can start while the
    /// service is down.
    pub(super) fn start(core: &Arc<Core>, post: HttpsPost) -> Result<Self, BrokerError> {
        let config = &core.config.security;
        let mut key = Zeroizing::new([0; 32]);
        core.env.random.fill(&mut *key);
        Ok(Self(Arc::new(LoginServiceShared {
            core: core.clone(),
            post,
            key: hmac::Key::new(hmac::HMAC_SHA256, key.as_slice()),
            allowed: Mutex::new(Cache::new(config.http_cache_ms)),
            denied: Mutex::new(Cache::new(config.http_deny_cache_ms)),
            room: Semaphore::new(WAITING_BYTES_MAX),
            calls: Arc::new(Semaphore::new(config.http_requests_max)),
            metrics: Metrics::register(core)?,
        })))
    }

    /// Returns the answer to a request, from the cache if possible.
    pub(super) async fn ask(&self, request: Bytes, protocol: Protocol) -> Result<Answer, Failure> {
        let mut key = Key::default();
        key.copy_from_slice(hmac::sign(&self.0.key, &request).as_ref());
        if let Some(answer) = self.cached(&key) {
            return Ok(answer);
        }

        let core = &self.0.core;
        let limit = Duration::from_millis(match protocol {
            Protocol::Mqtt => core.config.mqtt.connect_timeout_ms,
            Protocol::Kafka | Protocol::Admin => core.config.security.login_timeout_ms,
        });
        let asked = async {
            let wait = limit.mul_f64(WAIT_TIME_SHARE);
            let turn = core
                .env
                .timeout(wait, self.turn(request.len()))
                .await
                .unwrap_or(Err(Failure::ServiceSlow))?;
            if let Some(answer) = self.cached(&key) {
                return Ok(answer);
            }

            // The call runs in its own task. So a client that leaves frees no turn, and finds the
            // cached answer on reconnecting.
            let service = self.clone();
            let call = async move {
                let (answer, bytes) = service.call(request).await.ok()?;
                service.remember(key, &answer, bytes);
                drop(turn);
                Some(answer)
            };
            let call = core.stop.clone().run_until_cancelled_owned(call);
            core.env
                .start("login service", call)
                .await
                .ok()
                .flatten()
                .flatten()
                .ok_or(Failure::ServiceFailed)
        };

        core.env
            .timeout(limit.mul_f64(LOGIN_TIME_SHARE), asked)
            .await
            .unwrap_or(Err(Failure::ServiceSlow))
    }

    /// Makes one call that neither reads nor fills the cache.
    pub(super) async fn ask_anew(&self, request: Bytes) -> Result<Answer, ServiceError> {
        let turn = self.turn(request.len()).await;
        let _turn = turn.map_err(ServiceError::NoTurn)?;
        Ok(self.call(request).await?.0)
    }

    async fn turn(&self, request_bytes: usize) -> Result<OwnedSemaphorePermit, Failure> {
        let cost = request_bytes.max(WAITING_BYTES_MAX / WAITING_MAX);
        let permits = u32::try_from(cost).unwrap_or(u32::MAX);
        let _room = self
            .0
            .room
            .try_acquire_many(permits)
            .map_err(|_| Failure::QueueFull)?;

        self.0.metrics.waiting.inc();
        let _waiting = Waiting(&self.0.metrics.waiting);
        let turn = self.0.calls.clone().acquire_owned().await;
        turn.map_err(|_| Failure::QueueFull)
    }

    /// Calls the service. Returns the answer, and the number of bytes to charge to the cache.
    async fn call(&self, request: Bytes) -> Result<(Answer, usize), ServiceError> {
        let LoginServiceShared { core, metrics, .. } = &*self.0;
        let config = &core.config.security;
        let began = core.env.now();
        let timeout = Duration::from_millis(config.http_timeout_ms);
        let outcome = core.env.timeout(timeout, (self.0.post)(request)).await;
        let failure = if outcome.is_ok() { "error" } else { "timeout" };

        let response = outcome
            .map_err(|_| ServiceError::TimedOut(timeout))
            .and_then(|posted| posted.map_err(ServiceError::Request));
        let answer = response.and_then(|(status, body)| {
            let answer = Answer::parse(config.http_response, status, &body)
                .map_err(ServiceError::Response)?;
            let Answer::Allow {
                rights: Some(rights),
                ..
            } = &answer
            else {
                let has_client_id = matches!(
                    answer,
                    Answer::Allow {
                        client_id: Some(_),
                        ..
                    }
                );
                return Ok((answer, if has_client_id { body.len() } else { 0 }));
            };

            check_prefixes(rights, &core.config)
                .map_err(|error| ServiceError::Response(error.into()))?;
            Ok((answer, body.len()))
        });

        let result = match &answer {
            Ok((Answer::Allow { .. }, _)) => "allow",
            Ok((Answer::Deny, _)) => "deny",
            Err(error) => {
                let reason = "login_service";
                tracing::warn!(client_id = "", reason, %error, "the login service failed");
                failure
            }
        };

        metrics.requests.with_label_values(&[result]).inc();
        let took = core.env.now().saturating_sub(began);
        metrics.duration.observe(took.as_secs_f64());
        answer
    }

    fn cached(&self, key: &Key) -> Option<Answer> {
        let env = &self.0.core.env;
        let get = |cache: &Mutex<Cache>| cache.lock().get(key, env.now()).cloned();
        let allowed =
            || get(&self.0.allowed).filter(|answer| !answer.is_expired(env.host_wall_ms()));
        let answer = get(&self.0.denied).or_else(allowed)?;
        self.0.metrics.cache_hits.inc();
        Some(answer)
    }

    fn remember(&self, key: Key, answer: &Answer, bytes: usize) {
        let env = &self.0.core.env;
        let is_denial = *answer == Answer::Deny || answer.is_expired(env.host_wall_ms());
        let cache = if is_denial {
            // An overlapping call may have been allowed.
            self.0.allowed.lock().remove(&key);
            &self.0.denied
        } else {
            &self.0.allowed
        };
        cache.lock().insert(key, answer.clone(), bytes, env.now());
    }
}
