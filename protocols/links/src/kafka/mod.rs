//! Kafka links: an idempotent producer, and a consumer without a group.
//!
//! Each direction has separate connections ([`cluster`]), and works in sessions. A session ends at
//! the first error or change of leaders. The next session follows at once and resends the
//! unacknowledged batches with the same sequences, so the remote stores each batch once. Only a
//! lasting failure ends the attempt.

pub(crate) mod client;
mod cluster;
mod committed;
mod compaction;
mod connection;
mod epochs;
mod fingerprint;
pub mod fuzz;
mod inbound;
mod local;
mod outbound;
mod queue;
mod resting;
mod sasl;
mod start;

use std::{collections::BTreeSet, convert::Infallible, fmt::Display, time::Duration};

use kafka_protocol::{ResponseError, messages::TopicName, protocol::StrBytes};
use mainstem_env::Env;
use parking_lot::Mutex;

use self::cluster::{Cluster, Missing, Right};
pub(crate) use self::{inbound::retry::store_again, start::ends};
use crate::{LinkSpec, failure::Failure, remote::Remote, running::Running};

/// The interval at which a transport reports the progress of a large request or response.
const TRANSIT_LOOK: Duration = Duration::from_secs(2);
/// The time for which sessions may fail before the attempt does.
const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The most characters of a remote's text that an error quotes.
const QUOTED_CHARS_MAX: usize = 200;

/// Decides whether another session follows one that has failed.
struct RetryWindow {
    env: Env,
    /// The time at which a failure ends the attempt; `None` while the link works.
    until: Option<Duration>,
    failed_at: Duration,
    pause: Duration,
}

/// Logs in at every leader, and checks that the topics exist and that the user has the needed
/// rights.
pub(crate) async fn probe(remote: &Remote) -> Result<(), Failure> {
    let spec = &remote.spec;
    for (names, right) in [(&spec.out, Right::Write), (&spec.inbound, Right::Read)] {
        if names.is_empty() {
            continue;
        }
        let names = remote_names(spec, names);
        let mut cluster = Cluster::open(remote, names, Missing::Validate, &mut Vec::new()).await?;
        cluster.check(right)?;
        if right == Right::Write {
            outbound::producer_id(&mut cluster).await?;
        }
    }
    Ok(())
}

/// Runs one attempt in both directions, and returns the failure that ends the attempt.
pub(crate) async fn run(link: &Running) -> Failure {
    let spec = &link.remote.spec;
    let directions = usize::from(!spec.out.is_empty()) + usize::from(!spec.inbound.is_empty());
    let addresses = Mutex::new(Vec::new());
    // A direction without an address is denied, and does not hold up the other.
    let opened = |address: Option<&str>| {
        let mut addresses = addresses.lock();
        addresses.push(address.map(str::to_owned));
        if addresses.len() == directions
            && let Some(address) = addresses.iter().flatten().next()
        {
            link.connected(address);
        }
    };

    let outbound = Box::pin(outbound::run(link, opened));
    let inbound = Box::pin(inbound::run(link, opened));
    let ended: Result<Infallible, Failure> = tokio::select! {
        biased;
        ended = inbound, if !spec.inbound.is_empty() => ended,
        ended = outbound, if !spec.out.is_empty() => ended,
        else => Err(Failure::blocked("the link names no topic")),
    };
    let Err(failure) = ended;
    failure
}

fn remote_names(spec: &LinkSpec, names: &[String]) -> BTreeSet<String> {
    let prefixed = |name| format!("{}{name}", spec.remote_prefix);
    names.iter().map(prefixed).collect()
}

fn local_name(link: &Running, remote_name: &str) -> String {
    let spec = &link.remote.spec;
    remote_name.replacen(&spec.remote_prefix, &spec.local_prefix, 1)
}

fn topic_name(name: &str) -> TopicName {
    TopicName(StrBytes::from_string(name.to_owned()))
}

/// Shortens a remote's text and blanks control characters, for a log line.
fn quoted(text: &str) -> String {
    let shown = text.chars().take(QUOTED_CHARS_MAX);
    shown
        .map(|char| if char.is_control() { ' ' } else { char })
        .collect()
}

/// Kafka's name of an error code, with the remote's message.
fn described(code: i16, message: Option<&StrBytes>) -> String {
    let mut text = String::new();
    match ResponseError::try_from_code(code) {
        None | Some(ResponseError::Unknown(_)) => text = format!("error code {code}"),
        Some(error) => {
            for char in error.to_string().chars() {
                if char.is_ascii_uppercase() && !text.is_empty() {
                    text.push('_');
                }
                text.push(char.to_ascii_uppercase());
            }
        }
    }
    match message.filter(|message| !message.is_empty()) {
        Some(message) => format!("{text} ({})", quoted(message)),
        None => text,
    }
}

/// Converts an error code into a failure, which blocks the link unless the error is transient.
fn accepted(what: &dyn Display, code: i16, message: Option<&StrBytes>) -> Result<(), Failure> {
    use ResponseError::{
        BrokerNotAvailable, InvalidProducerEpoch, OutOfOrderSequenceNumber, UnknownProducerId,
        UnknownServerError,
    };
    let Some(error) = ResponseError::try_from_code(code) else {
        return Ok(());
    };
    let reason = format!("{what}: {}", described(code, message));
    // The next attempt is a new producer.
    let is_of_producer = matches!(
        error,
        OutOfOrderSequenceNumber | UnknownProducerId | InvalidProducerEpoch
    );
    let passes = error.is_retriable() || matches!(error, BrokerNotAvailable | UnknownServerError);
    Err(if passes || is_of_producer {
        Failure::retry(reason)
    } else {
        Failure::blocked(reason)
    })
}

// === impl RetryWindow ===

impl RetryWindow {
    /// The window stays closed until the link has worked, so that an unreachable remote shows at
    /// once.
    fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            until: Some(Duration::ZERO),
            failed_at: Duration::ZERO,
            pause: PAUSE_MIN,
        }
    }

    fn is_failing(&self) -> bool {
        self.until.is_some()
    }

    fn note_success(&mut self) {
        self.until = None;
    }

    /// Waits before the next session. Returns `failure` instead if the link is blocked or the
    /// window has ended.
    async fn wait_to_retry(&mut self, failure: Failure) -> Result<(), Failure> {
        let now = self.env.now();
        if failure.is_blocked || now >= *self.until.get_or_insert(now + PATIENCE) {
            return Err(failure);
        }
        tracing::debug!(reason = %failure.reason, "link reconnects to kafka");
        self.pause = if now > self.failed_at + PATIENCE {
            PAUSE_MIN
        } else {
            PAUSE_MAX.min(self.pause * 2)
        };
        self.failed_at = now;
        self.env.sleep(self.pause).await;
        Ok(())
    }
}
