//! Asks the operator's login service about the password of a user that is not stored.
//!
//! ```text
//! request ─► cache ─► bounded queue ─► one of max.requests calls ─► answer ─► cache
//! ```
//!
//! Only an answer that is understood is cached. Nothing here is shared with the checks of stored users,
//! so a service that hangs does not delay them.

mod answer;
mod cache;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::{BrokerError, Caller, Core, Protocol};
use mainstem_env::BoxFuture;
use parking_lot::Mutex;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts};
use ring::hmac;
use serde::Serialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use zeroize::Zeroizing;

pub use self::answer::ANSWER_BYTES_MAX;
pub(super) use self::answer::Answer;
use self::cache::{Cache, Key};
use super::{Failure, rights::check_prefixes};

/// Logins that wait for a call.
const WAITING_MAX: usize = 10_000;
/// Bytes of their requests.
const WAITING_BYTES_MAX: usize = 32 << 20;
/// A login is answered within this share of its time, so that its client learns why it has failed.
const LOGIN_TIME_SHARE: f64 = 0.9;
/// Of that time it waits at most this share for its turn. Under overload, every turn would otherwise go
/// to a login that has no time left for its call.
const WAIT_TIME_SHARE: f64 = 0.7;
const DURATION_BUCKETS_S: [f64; 10] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0];

/// Posts JSON to the login service, and returns the status and at most [`ANSWER_BYTES_MAX`] of body.
/// Dropping the future ends the call. The error is for people, and quotes neither body.
pub type HttpsPost =
    Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<(u16, Bytes), String>> + Send + Sync>;

/// The names in a verified client certificate.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct CertificateNames<'a> {
    /// Its subject, as in RFC 2253.
    #[serde(rename = "cert_subject")]
    pub subject: &'a str,
    /// Its first common name.
    #[serde(rename = "cert_common_name", skip_serializing_if = "Option::is_none")]
    pub common_name: Option<&'a str>,
}

/// What a client has sent to log in with a password.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) caller: &'a Caller,
    pub(super) name: &'a str,
    pub(super) password: &'a [u8],
    pub(super) certificate: Option<CertificateNames<'a>>,
}

/// The keys are the names of EMQX's placeholders.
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
pub(super) struct Service(Arc<Shared>);

struct Shared {
    core: Arc<Core>,
    post: HttpsPost,
    /// Random, and never stored.
    key: hmac::Key,
    /// Apart, so that a flood of denials evicts no device that may log in.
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

/// Counts a login for as long as it waits.
struct Waiting<'a>(&'a IntGauge);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}

// === impl Attempt ===

impl Attempt<'_> {
    /// JSON carries only text, and replacing bytes would make two passwords one.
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
        let requests = Opts::new(
            "mainstem_auth_http_requests_total",
            "Calls of the login service, by result: allow, deny, error or timeout.",
        );
        let duration = HistogramOpts::new(
            "mainstem_auth_http_request_duration_seconds",
            "How long calls of the login service took, without their wait in the queue.",
        );
        let metrics = Self {
            requests: IntCounterVec::new(requests, &["result"])?,
            duration: Histogram::with_opts(duration.buckets(DURATION_BUCKETS_S.into()))?,
            cache_hits: IntCounter::new(
                "mainstem_auth_http_cache_hits_total",
                "Logins that a cached answer of the login service decided.",
            )?,
            waiting: IntGauge::new(
                "mainstem_auth_http_queue",
                "Logins that wait for their turn to call the login service.",
            )?,
        };
        for result in ["allow", "deny", "error", "timeout"] {
            metrics.requests.with_label_values(&[result]);
        }
        let registry = &core.registry;
        registry.register(Box::new(metrics.requests.clone()))?;
        registry.register(Box::new(metrics.duration.clone()))?;
        registry.register(Box::new(metrics.cache_hits.clone()))?;
        registry.register(Box::new(metrics.waiting.clone()))?;
        Ok(metrics)
    }
}

// === impl Service ===

impl Service {
    /// Nothing is called before the first login, so the node starts while the service is down.
    pub(super) fn start(core: &Arc<Core>, post: HttpsPost) -> Result<Self, BrokerError> {
        let (config, mut key) = (&core.config.security, Zeroizing::new([0; 32]));
        core.env.random.fill(&mut *key);
        Ok(Self(Arc::new(Shared {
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

    /// The answer to a request, from the cache if that has one.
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
            let turn = core.env.timeout(wait, self.turn(request.len())).await;
            let turn = turn.unwrap_or(Err(Failure::ServiceSlow))?;
            if let Some(answer) = self.cached(&key) {
                return Ok(answer);
            }
            // A task of its own: a client that leaves frees no turn, and finds the answer when it is back.
            let service = self.clone();
            let call = async move {
                let (answer, bytes) = service.call(request).await.ok()?;
                service.remember(key, &answer, bytes);
                drop(turn);
                Some(answer)
            };
            let call = core.stop.clone().run_until_cancelled_owned(call);
            let answer = core.env.start("login service", call).await;
            let answer = answer.ok().flatten().flatten();
            answer.ok_or(Failure::ServiceFailed)
        };
        let answer = core.env.timeout(limit.mul_f64(LOGIN_TIME_SHARE), asked);
        answer.await.unwrap_or(Err(Failure::ServiceSlow))
    }

    /// One call that neither reads nor fills the cache. The error is for people.
    pub(super) async fn ask_anew(&self, request: Bytes) -> Result<Answer, String> {
        let turn = self.turn(request.len()).await;
        let _turn = turn.map_err(|failure| failure.error().to_string())?;
        Ok(self.call(request).await?.0)
    }

    async fn turn(&self, request_bytes: usize) -> Result<OwnedSemaphorePermit, Failure> {
        let cost = request_bytes.max(WAITING_BYTES_MAX / WAITING_MAX);
        let room = (self.0.room).try_acquire_many(u32::try_from(cost).unwrap_or(u32::MAX));
        let _room = room.map_err(|_| Failure::QueueFull)?;
        self.0.metrics.waiting.inc();
        let _waiting = Waiting(&self.0.metrics.waiting);
        let turn = self.0.calls.clone().acquire_owned().await;
        turn.map_err(|_| Failure::QueueFull)
    }

    /// The answer, and the bytes of the body that it keeps.
    async fn call(&self, request: Bytes) -> Result<(Answer, usize), String> {
        let Shared { core, metrics, .. } = &*self.0;
        let (config, began) = (&core.config.security, core.env.now());
        let timeout = Duration::from_millis(config.http_timeout_ms);
        let response = core.env.timeout(timeout, (self.0.post)(request)).await;
        let failure = if response.is_ok() { "error" } else { "timeout" };
        let response = response.unwrap_or_else(|_| Err(format!("no response within {timeout:?}")));
        let answer = response.and_then(|(status, body)| {
            let answer = Answer::parse(config.http_response, status, &body)?;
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
            check_prefixes(rights, &core.config)?;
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
        let allowed = || get(&self.0.allowed).filter(|it| !it.is_expired(env.host_wall_ms()));
        let answer = get(&self.0.denied).or_else(allowed)?;
        self.0.metrics.cache_hits.inc();
        Some(answer)
    }

    fn remember(&self, key: Key, answer: &Answer, bytes: usize) {
        let env = &self.0.core.env;
        let is_denial = *answer == Answer::Deny || answer.is_expired(env.host_wall_ms());
        let cache = match is_denial {
            true => {
                // An overlapping call may have been allowed.
                self.0.allowed.lock().remove(&key);
                &self.0.denied
            }
            false => &self.0.allowed,
        };
        cache.lock().insert(key, answer.clone(), bytes, env.now());
    }
}
