//! The part of a session's state that describes the current connection.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_admin_types::mqtt::Counters;
use mainstem_broker_security::PasswordAge;
use mainstem_env::Env;
use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};

use crate::publish::quiet::{PublishRate, TopicRates};

/// The number of publishes that must fail in a row before a connection that has had a sound publish
/// counts as failing. Any other connection counts as failing from its first failure.
const FAILURES_IN_A_ROW: u8 = 5;

/// The protocol version, transport and keep alive of an MQTT connection, which the protocol crate
/// reports for operators' listings.
pub struct ConnectionInfo {
    /// The MQTT version of the connection: `3.1`, `3.1.1` or `5`.
    pub protocol: &'static str,
    /// The transport of the MQTT connection: `tcp`, `tls`, `ws` or `wss`.
    pub transport: &'static str,
    /// The keep alive interval that applies to the MQTT connection, in seconds. 0 turns keep alive
    /// off.
    pub keep_alive_s: u16,
    /// `None` without a login.
    pub password_age: Option<PasswordAge>,
}

/// The details of an online session's current connection that operators and presence report:
/// protocol, start time and traffic counters.
pub(crate) struct OnlineConnection {
    pub(crate) info: ConnectionInfo,
    pub(crate) connected_at_ms: i64,
    /// The CONNECT and CONNACK fields that go into this connection's presence records. `None` if
    /// presence does not report this connection.
    pub(crate) arrival: Option<Arrival>,
    pub(crate) listener_port: Option<u16>,
    pub(crate) is_kicked: bool,
    /// The node to which a rebalance refers the client. `None` unless the client is being moved.
    pub(crate) moved_to: Option<BrokerId>,
    pub(crate) counters: Arc<ConnectionCounters>,
}

/// The fields of a CONNECT and its CONNACK that presence reports.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    /// The MQTT protocol level in the client's CONNECT: 3 for MQTT 3.1, 4 for 3.1.1, or 5.
    pub protocol_level: u8,
    /// The Clean Start flag of the client's CONNECT, or Clean Session of MQTT 3, as presence
    /// reports it.
    pub clean_start: bool,
    /// The Session Present flag of the connection's CONNACK.
    pub session_present: bool,
}

/// The numbers of messages and payload bytes that one MQTT connection has received and sent. Only
/// the connection's task writes the counters.
#[derive(Debug, Default)]
pub(crate) struct ConnectionCounters {
    messages_in: AtomicU64,
    bytes_in: AtomicU64,
    messages_out: AtomicU64,
    bytes_out: AtomicU64,
    /// The start of the connection, in milliseconds of the monotonic clock.
    began_ms: u64,
    /// The time of the last accepted publish on the same clock, or 0 before the first.
    published_ms: AtomicU64,
    pub(crate) failures: FailuresLeft,
    /// `None` for a connection from below feature level 9, whose publishes are never marked as quiet.
    pub(crate) rate: Option<PublishRate>,
    /// Set once a link's publish has found no space.
    pub(crate) topic_rates: OnceLock<Box<TopicRates>>,
}

/// The times from which a client's silence follows, over one or more of its connections. Both are
/// in milliseconds since the Unix epoch.
#[derive(Debug, Default, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Activity {
    /// The start of the first connection.
    pub(crate) first_seen_ms: i64,
    /// The time of the last accepted publish. `None` if the connections have had none.
    pub(crate) last_published_ms: Option<i64>,
}

/// The number of a connection's publishes that have yet to fail in a row before the connection
/// counts as failing. A sound publish costs one plain store.
#[derive(Debug)]
pub(crate) struct FailuresLeft(AtomicU8);

/// Adds to a counter that has a single writer, which needs no locked instruction.
fn add(counter: &AtomicU64, amount: u64) {
    counter.store(counter.load(Ordering::Relaxed) + amount, Ordering::Relaxed);
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

// === impl Activity ===

impl Activity {
    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            first_seen_ms: self.first_seen_ms.min(other.first_seen_ms),
            last_published_ms: self.last_published_ms.max(other.last_published_ms),
        }
    }
}

// === impl FailuresLeft ===

impl Default for FailuresLeft {
    fn default() -> Self {
        Self(AtomicU8::new(1))
    }
}

impl FailuresLeft {
    #[inline]
    pub(crate) fn note_sound(&self) {
        self.0.store(FAILURES_IN_A_ROW, Ordering::Relaxed);
    }

    pub(crate) fn note_failure(&self) {
        let left = self.0.load(Ordering::Relaxed).saturating_sub(1);
        self.0.store(left, Ordering::Relaxed);
    }

    pub(crate) fn exhaust(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

// === impl ConnectionCounters ===

impl ConnectionCounters {
    /// Creates the counters of a connection that begins at the monotonic time `now`.
    pub(crate) fn new(now: Duration, rate: Option<PublishRate>) -> Self {
        Self {
            rate,
            began_ms: millis(now),
            ..Self::default()
        }
    }

    pub(crate) fn sent(&self, messages: u64, bytes: u64) {
        add(&self.messages_out, messages);
        add(&self.bytes_out, bytes);
    }

    pub(crate) fn read(&self) -> Counters {
        Counters {
            messages_in: self.messages_in.load(Ordering::Relaxed),
            bytes_in: self.bytes_in.load(Ordering::Relaxed),
            messages_out: self.messages_out.load(Ordering::Relaxed),
            bytes_out: self.bytes_out.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn activity(&self, env: &Env) -> Activity {
        let published_ms = self.published_ms.load(Ordering::Relaxed);
        let origin_ms = env.wall_ms().saturating_sub_unsigned(millis(env.now()));
        let wall_ms = |ms: u64| origin_ms.saturating_add_unsigned(ms);
        Activity {
            first_seen_ms: wall_ms(self.began_ms),
            last_published_ms: (published_ms > 0).then(|| wall_ms(published_ms)),
        }
    }

    pub(crate) fn received(&self, bytes: u64, now: Duration) {
        add(&self.messages_in, 1);
        add(&self.bytes_in, bytes);
        self.published_ms
            .store(millis(now).max(1), Ordering::Relaxed);
    }
}
