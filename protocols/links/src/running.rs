//! One link at the node that runs it: its attempts to connect, its checkpoints and its state.

use std::{collections::BTreeMap, fmt::Display, sync::Arc, time::Duration};

use mainstem_broker::{Broker, Caller};
use mainstem_metadata::links::Link;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    api::{State, Status},
    checkpoint::{Checkpoint, Received},
    failure::Failure,
    feeds::Feeds,
    kafka,
    loops::Marker,
    metrics::{Counters, Metrics, Skip},
    mqtt,
    outbox::Outbox,
    pace::Pace,
    remote::Remote,
    selection::Selection,
    spec::{self, Kind},
};
pub(crate) use crate::{checkpoint::RemotePosition, spec::Start};

const BACK_OFF_MIN: Duration = Duration::from_secs(1);
const BACK_OFF_MAX: Duration = Duration::from_secs(60);
/// A connection that lasts this long has worked, even if it had nothing to copy.
const PROVEN_AFTER: Duration = Duration::from_secs(10);
/// How often changed positions are stored. A failover repeats what was acknowledged since.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// What the attempts have come to.
#[derive(Default)]
struct Attempts {
    /// Of the present connection: when it began, and the link's progress then.
    connected: Option<(Duration, u64)>,
    last_failure: Option<Failure>,
    /// The inbound record that an operator has skipped.
    skip: Option<String>,
    /// Of a Kafka link, while it fetches.
    inbound_lag: Option<u64>,
}

pub(crate) struct Running {
    pub(crate) name: String,
    pub(crate) remote: Remote,
    pub(crate) broker: Broker,
    /// The link's local user.
    pub(crate) caller: Caller,
    pub(crate) outbox: Outbox,
    pub(crate) pace: Pace,
    pub(crate) marker: Marker,
    pub(crate) link: Arc<Link>,
    pub(crate) selection: Arc<Selection>,
    feeds: Feeds,
    pub(crate) counters: Counters,
    received: Mutex<Received>,
    /// The last checkpoint that is known to be durable. Held during a write.
    stored: tokio::sync::Mutex<Checkpoint>,
    attempts: Mutex<Attempts>,
    /// Ends the back-off.
    retry: Notify,
}

impl Running {
    pub(crate) fn new(
        broker: &Broker,
        name: &str,
        link: Arc<Link>,
        checkpoint: Checkpoint,
        counters: Counters,
    ) -> Self {
        let selection = Arc::new(Selection::new(broker, name, &link.spec));
        let sent = checkpoint.sent.clone();
        let remote = Remote::new(broker.core(), name, &link.spec);
        let received = checkpoint.received.clone();
        let received = received.in_session(&link.spec.url, &remote.client_id);
        Self {
            name: name.to_owned(),
            remote,
            pace: Pace::new(&broker.core().env, &link.spec),
            broker: broker.clone(),
            caller: selection.caller.clone(),
            marker: selection.marker.clone(),
            feeds: Feeds::new(
                selection.clone(),
                link.clone(),
                counters.clone(),
                &checkpoint,
            ),
            outbox: Outbox::new(selection.clone(), &link.spec, counters.clone(), sent),
            link,
            selection,
            counters,
            received: Mutex::new(received),
            stored: tokio::sync::Mutex::new(checkpoint),
            attempts: Mutex::default(),
            retry: Notify::new(),
        }
    }

    /// Never returns.
    pub(crate) async fn run(&self, metrics: &Metrics) {
        let env = &self.remote.env;
        let checkpoints = async {
            loop {
                env.sleep(CHECKPOINT_INTERVAL).await;
                if let Err(Failure { reason, .. }) = self.save().await {
                    tracing::warn!(link = %self.name, %reason, "failed to store link checkpoint");
                }
            }
        };
        let gauges = async {
            loop {
                metrics.show(&self.name, &self.status());
                env.sleep(CHECKPOINT_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = self.feeds.run(&self.outbox) => {}
            () = self.attempt_forever(), if !self.link.paused => {}
            () = checkpoints => {}
            () = gauges => {}
        }
    }

    async fn attempt_forever(&self) {
        let env = &self.remote.env;
        let (mut back_off, mut caution) = (BACK_OFF_MIN, mqtt::Caution::default());
        loop {
            let failure = tokio::select! {
                biased;
                failure = self.selection.revoked() => failure,
                failure = self.attempt(&mut caution) => failure,
            };
            self.outbox.rewind();
            // An attempt without a user does not reach the remote, so it needs no back-off.
            if self.note(failure) || self.selection.check_user().is_err() {
                back_off = BACK_OFF_MIN;
            }
            // Up to a quarter less, so that the links of many sites do not return at once.
            let pause = back_off.mul_f64(1.0 - (env.random_u64() % 256) as f64 / 1024.0);
            back_off = match env.timeout(pause, self.retry.notified()).await {
                Ok(()) => BACK_OFF_MIN,
                Err(_) => BACK_OFF_MAX.min(back_off * 2),
            };
        }
    }

    async fn attempt(&self, caution: &mut mqtt::Caution) -> Failure {
        match (self.selection.check(), Kind::of(&self.link.spec)) {
            (Err(failure), _) => failure,
            (Ok(()), Kind::Mqtt) => Box::pin(mqtt::run(self, caution)).await,
            (Ok(()), Kind::Kafka) => Box::pin(kafka::run(self)).await,
        }
    }

    /// Records the end of an attempt. Returns whether its connection had worked.
    fn note(&self, failure: Failure) -> bool {
        let mut attempts = self.attempts.lock();
        let has_worked = self.has_worked(&attempts);
        if has_worked || attempts.last_failure.as_ref() != Some(&failure) {
            let (link, reason, record) = (&self.name, &failure.reason, failure.record.as_deref());
            match failure.is_blocked {
                true => tracing::warn!(%link, %reason, record, "link is blocked; retrying"),
                false => tracing::warn!(%link, %reason, "link is disconnected; retrying"),
            }
        }
        attempts.inbound_lag = None;
        (attempts.connected, attempts.last_failure) = (None, Some(failure));
        has_worked
    }

    fn has_worked(&self, attempts: &Attempts) -> bool {
        attempts.connected.is_some_and(|(since, progress)| {
            self.counters.progress() > progress || self.remote.env.now() >= since + PROVEN_AFTER
        })
    }

    /// The rejection that holds the link up. That of a record outlasts the next login.
    fn blocked_by<'a>(&self, attempts: &'a Attempts) -> Option<&'a Failure> {
        attempts.last_failure.as_ref().filter(|failure| {
            let is_retried = failure.record.is_some() && !self.has_worked(attempts);
            failure.is_blocked && (attempts.connected.is_none() || is_retried)
        })
    }

    pub(crate) fn status(&self) -> Status {
        let unread = self.feeds.unread();
        let (pending, since_ms) = self.outbox.backlog(self.link.created_ms);
        let now_ms = self.remote.env.wall_ms();
        let age_ms = since_ms.map_or(0, |since| now_ms.saturating_sub(since).max(0));
        let attempts = self.attempts.lock();
        let blocked = self.blocked_by(&attempts);
        let spec = &self.link.spec;
        let inbound = match Kind::of(spec) {
            _ if spec.inbound.is_empty() => Some(0),
            Kind::Kafka => attempts.inbound_lag,
            // MQTT does not tell what the remote holds, so the lag is that of `--out`.
            Kind::Mqtt => (!spec.out.is_empty()).then_some(0),
        };
        let lags = unread.zip(inbound);
        let failure = attempts.last_failure.as_ref().map(|it| it.reason.clone());
        let errors = failure.into_iter().chain(self.counters.deletion());
        Status {
            state: match (blocked, attempts.connected) {
                _ if self.link.paused => State::Paused,
                (Some(_), _) => State::Blocked,
                (None, Some(_)) => State::Connected,
                (None, None) => State::Connecting,
            },
            last_error: errors.reduce(|first, second| format!("{first}; {second}")),
            blocked_record: blocked.and_then(|failure| failure.record.clone()),
            named_topic: (attempts.last_failure.as_ref()).and_then(|failure| failure.topic.clone()),
            lag_records: lags.map(|(out, inbound)| (out + pending).saturating_add(inbound)),
            // The age of a record that is still at the remote is not known.
            lag_seconds: lags
                .filter(|it| it.1 == 0)
                .map(|_| age_ms.unsigned_abs() / 1000),
            sent: Some(self.counters.sent.get()),
            received: Some(self.counters.received.get()),
            skipped: self.counters.skipped(),
        }
    }

    /// Passes the record at which the link is blocked, and returns its name.
    pub(crate) fn skip(&self) -> Option<String> {
        let mut attempts = self.attempts.lock();
        let record = self.blocked_by(&attempts)?.record.clone()?;
        match self.outbox.find(&record) {
            Some(sequence) => self.outbox.skip(sequence, Skip::Operator),
            None => attempts.skip = Some(record.clone()),
        }
        if let Some(failure) = &mut attempts.last_failure {
            (failure.is_blocked, failure.record) = (false, None);
        }
        self.retry.notify_one();
        Some(record)
    }

    /// Stores the positions, if they have changed.
    pub(crate) async fn save(&self) -> Result<(), Failure> {
        let mut stored = self.stored.lock().await;
        let (image, mut sent) = (self.broker.image(), self.outbox.sent());
        sent.offsets.retain(|id, _| image.partition(*id).is_some());
        let mut backlogs = self.feeds.backlogs();
        self.outbox.add_unsent(&mut backlogs);
        let checkpoint = Checkpoint {
            backlogs,
            link_id: self.link.id,
            sent,
            received: self.received.lock().clone(),
        };
        if checkpoint != *stored {
            let store = self.broker.mqtt().link_store();
            let saved = store.save(&self.name, Some(checkpoint.encode())).await;
            saved.map_err(|code| Failure::retry(format!("failed to store positions: {code}")))?;
            *stored = checkpoint;
        }
        Ok(())
    }
}

/// What transports report and ask.
impl Running {
    /// The remote has accepted the login.
    pub(crate) fn connected(&self) {
        let mut attempts = self.attempts.lock();
        attempts.connected = Some((self.remote.env.now(), self.counters.progress()));
        if self.blocked_by(&attempts).is_none() {
            tracing::info!(link = %self.name, "link connected");
        }
    }

    /// Inbound records are durable here.
    pub(crate) fn received(&self, count: u64) {
        self.counters.received.inc_by(count);
    }

    /// Inbound records are left out.
    pub(crate) fn skipped(&self, why: Skip, count: u64, record: &dyn Display) {
        self.counters.skip(why, count, record);
    }

    /// Whether an operator has skipped this inbound record; true only once.
    pub(crate) fn take_skip(&self, record: &str) -> bool {
        let skip = &mut self.attempts.lock().skip;
        skip.take_if(|skipped| *skipped == *record).is_some()
    }

    /// The records that the remote has for this link, if that is known.
    pub(crate) fn inbound_lag(&self, records: Option<u64>) {
        self.attempts.lock().inbound_lag = records;
    }

    /// A position has moved by this many offsets since the last [`Running::inbound_lag`].
    pub(crate) fn inbound_passed(&self, offsets: u64) {
        let mut attempts = self.attempts.lock();
        attempts.inbound_lag = attempts.inbound_lag.map(|it| it.saturating_sub(offsets));
    }

    pub(crate) fn remote_position(&self, topic: &str, partition: i32) -> Option<RemotePosition> {
        let key = (topic.to_owned(), partition);
        self.received.lock().positions.get(&key).copied()
    }

    /// The records below `next` are durable here.
    pub(crate) fn set_remote_position(&self, topic: &str, partition: i32, next: RemotePosition) {
        let key = (topic.to_owned(), partition);
        self.received.lock().positions.insert(key, next);
    }

    /// Where a remote partition without a position or a noted end begins.
    pub(crate) fn start(&self) -> Start {
        let chosen = spec::start(&self.link.spec).ok().flatten();
        chosen.unwrap_or(Start::Earliest)
    }

    /// The filters of the session at the remote, with their QoS.
    pub(crate) fn subscribed(&self) -> BTreeMap<String, u8> {
        self.received.lock().subscribed.clone()
    }

    pub(crate) fn set_subscribed(&self, filters: BTreeMap<String, u8>) {
        self.received.lock().subscribed = filters;
    }
}
