//! One link on the node that runs the link. [`Running`] reads the log, reconnects with a back-off,
//! stores checkpoints and reports the status, all in one task.

use std::{collections::BTreeMap, fmt::Display, ops::Range, sync::Arc, time::Duration};

use mainstem_admin_types::{
    links::{State, Status},
    topic_text::TopicText,
};
use mainstem_broker::{Broker, Caller, TopicRates};
use mainstem_broker_core::routing::wire::Guard;
use mainstem_env::Timeline;
use mainstem_metadata::{FeatureLevel, links::Link};
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    BackupFault,
    checkpoint::{Checkpoint, Received, SharedProducer},
    condition::{Condition, Moment, Transit},
    failure::{Failure, plain},
    feeds::Feeds,
    kafka,
    loops::Marker,
    metrics::{Counters, Metrics, Skip},
    mqtt,
    outbox::Outbox,
    ownership::Ownership,
    pace::Pace,
    remote::Remote,
    restores::{RemoteRestores, RestoreAt},
    selection::Selection,
    set_aside::SetAside,
    spec::{self, Kind, OnReject},
    supervisor::Supervisor,
    times::Times,
    violation::Violation,
};
pub(crate) use crate::{checkpoint::RemotePosition, spec::Start};

pub(crate) const BACK_OFF_MIN: Duration = Duration::from_secs(1);
pub(crate) const BACK_OFF_MAX: Duration = Duration::from_secs(60);
/// The interval at which changed positions are stored. A failover resends the records that were
/// acknowledged after the last checkpoint.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
const RELOADING: &str = "link position violates an invariant; reloading the stored position";

pub(crate) struct Running {
    pub(crate) name: String,
    pub(crate) remote: Remote,
    pub(crate) broker: Broker,
    pub(crate) backup_fault: BackupFault,
    pub(crate) attempts: Arc<mqtt::Attempts>,
    /// The start of this run, in milliseconds since the Unix epoch.
    pub(crate) began_ms: i64,
    pub(crate) is_connected: watch::Sender<bool>,
    pub(crate) restores: Mutex<RemoteRestores>,
    /// The rates of the inbound MQTT topics, while this cluster's disk has no room for some of them.
    pub(crate) topic_rates: TopicRates,
    /// The link's local user.
    pub(crate) caller: Caller,
    pub(crate) ownership: Arc<Ownership>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) set_aside: SetAside,
    pub(crate) pace: Pace,
    pub(crate) marker: Marker,
    pub(crate) link: Arc<Link>,
    pub(crate) selection: Arc<Selection>,
    pub(crate) feeds: Feeds,
    pub(crate) times: Times,
    pub(crate) counters: Counters,
    pub(crate) conflicts: tokio::sync::Mutex<mqtt::Conflicts>,
    received: Mutex<Received>,
    /// The last checkpoint that is known to be durable. Held during a write.
    stored: tokio::sync::Mutex<Checkpoint>,
    pub(crate) producer: Mutex<Option<SharedProducer>>,
    condition: Mutex<Condition>,
    /// The inbound record that an operator has skipped.
    inbound_skip: Mutex<Option<String>>,
    /// The unread records at a Kafka remote. `None` unless the link is fetching.
    inbound_lag: Mutex<Option<u64>>,
    /// The session expiry that an MQTT remote has granted at the last login, in seconds.
    session_expiry_s: Mutex<Option<u32>>,
    /// Ends the back-off.
    retry: Notify,
    /// Cancelled once this run's positions no longer count, as after a failed check or a rewind.
    /// The run then stores no checkpoint, and ends.
    discarded: CancellationToken,
}

impl Running {
    pub(crate) fn new(
        supervisor: &Supervisor,
        name: &str,
        link: Arc<Link>,
        ownership: Arc<Ownership>,
        checkpoint: Checkpoint,
        counters: Counters,
    ) -> Self {
        let broker = &supervisor.broker;
        let selection = Arc::new(Selection::new(broker, name, &link.spec));
        let sent = checkpoint.sent.clone();
        let node = broker.link_node();
        let remote = Remote::new(&node, name, &link.spec);

        let received = checkpoint.received.clone();
        // A session's subscriptions keep the bridge bit of the connection that created them.
        let bit = if link.spec.no_bridge_bit {
            " without the bridge bit"
        } else {
            ""
        };
        let received = received.in_session(&link.spec.url, &format!("{}{bit}", remote.client_id));

        let restores = RemoteRestores::resume(&checkpoint, &link, &remote.hosts);
        let outbox = Outbox::new(selection.clone(), &link.spec, counters.clone(), sent);
        let outbox = Arc::new(outbox);
        let feeds = Feeds::new(
            selection.clone(),
            link.clone(),
            counters.clone(),
            &checkpoint,
        );

        Self {
            name: name.to_owned(),
            set_aside: SetAside::new(
                &node,
                name,
                link.clone(),
                ownership.clone(),
                outbox.clone(),
                counters.clone(),
            ),
            ownership,
            producer: Mutex::new(checkpoint.producer.clone()),
            remote,
            pace: Pace::new(node.env(), &link.spec),
            broker: broker.clone(),
            backup_fault: supervisor.backup_fault.clone(),
            attempts: supervisor.attempts.clone(),
            began_ms: node.env().wall_ms(),
            is_connected: watch::Sender::new(false),
            restores: Mutex::new(restores),
            topic_rates: TopicRates::default(),
            caller: selection.caller.clone(),
            marker: selection.marker.clone(),
            times: Times::new(&selection, &feeds, &checkpoint),
            feeds,
            outbox,
            link,
            selection,
            counters,
            conflicts: tokio::sync::Mutex::default(),
            received: Mutex::new(received),
            stored: tokio::sync::Mutex::new(checkpoint),
            condition: Mutex::default(),
            inbound_skip: Mutex::default(),
            inbound_lag: Mutex::default(),
            session_expiry_s: Mutex::default(),
            retry: Notify::new(),
            discarded: CancellationToken::new(),
        }
    }

    /// Runs the link until the future is dropped, or its positions are discarded.
    pub(crate) async fn run(&self, metrics: &Metrics) {
        let env = &self.remote.env;
        let checkpoints = async {
            loop {
                env.sleep_until_tick(CHECKPOINT_INTERVAL).await;
                if let Err(Failure { reason, .. }) = self.save().await {
                    tracing::warn!(link = %self.name, %reason, "failed to store link checkpoint");
                }
            }
        };
        let gauges = async {
            loop {
                self.watch_progress();
                metrics.show(&self.name, &self.status());
                env.sleep_until_tick(CHECKPOINT_INTERVAL).await;
            }
        };

        tokio::select! {
            biased;
            () = self.discarded.cancelled() => {}
            () = self.feeds.run(self) => {}
            () = self.set_aside.run(self) => {}
            () = self.set_aside.inbound.run(self), if !self.link.paused => {}
            () = self.set_aside.retry_held_topics(self), if !self.link.paused => {}
            () = self.attempt_forever(), if !self.link.paused => {}
            () = Box::pin(mqtt::local_state::run(self)) => {}
            () = checkpoints => {}
            () = gauges => {}
        }
    }

    async fn attempt_forever(&self) {
        let env = &self.remote.env;
        let mut back_off = BACK_OFF_MIN;
        let mut memory = mqtt::ReconnectState::default();
        self.set_aside.loaded().await;

        loop {
            let failure = tokio::select! {
                biased;
                failure = self.selection.revoked() => failure,
                failure = self.attempt(&mut memory) => failure,
            };
            self.outbox.rewind();

            // An attempt without a user does not reach the remote, and so needs no back-off.
            if self.note(failure) || self.selection.check_user().is_err() {
                back_off = BACK_OFF_MIN;
            }

            // The pause is up to a quarter shorter, so that the links of many sites do not
            // reconnect at once.
            let pause = back_off.mul_f64(1.0 - (env.random_u64() % 256) as f64 / 1024.0);
            back_off = if self.rest(pause).await {
                BACK_OFF_MIN
            } else {
                BACK_OFF_MAX.min(back_off * 2)
            };
        }
    }

    async fn attempt(&self, memory: &mut mqtt::ReconnectState) -> Failure {
        match (self.selection.check(), Kind::of(&self.link.spec)) {
            (Err(failure), _) => failure,
            (Ok(()), Kind::Mqtt) => Box::pin(mqtt::run(self, memory)).await,
            (Ok(()), Kind::Kafka) => Box::pin(kafka::run(self)).await,
        }
    }

    fn moment(&self) -> Moment {
        Moment {
            now: self.remote.env.now(),
            copied: self.counters.progress(),
        }
    }

    /// Records the end of an attempt. Returns whether the attempt's connection had worked.
    fn note(&self, failure: Failure) -> bool {
        let mut condition = self.condition.lock();
        let has_worked = condition.has_worked(self.moment());
        if has_worked || condition.last_failure.as_ref() != Some(&failure) {
            let link = &self.name;
            let reason = &failure.reason;
            let record = failure.record.as_deref();
            if failure.is_blocked {
                tracing::warn!(%link, %reason, record, "link is blocked; retrying")
            } else {
                tracing::warn!(%link, %reason, "link is disconnected; retrying")
            }
        }
        self.inbound_lag(None);
        if has_worked || condition.down_since.is_none() {
            condition.down_since = Some(self.remote.env.now());
        }
        condition.end(failure);
        self.is_connected.send_replace(false);
        has_worked
    }

    /// Updates the stall watches with the position of each direction that has records.
    fn watch_progress(&self) {
        let now = self.remote.env.now();
        let has_records = self.outbox.backlog(0).0 > 0 || self.feeds.unread() > Some(0);
        let is_waiting = has_records && !self.link.paused && !self.outbox.is_paced(now);
        let first = self.outbox.first_sequence();
        let outbound = is_waiting.then_some(first);
        let lag = self.inbound_lag.lock().filter(|lag| *lag > 0);
        let inbound = lag.map(|lag| lag.wrapping_add(self.counters.received.get() << 32));
        let mut condition = self.condition.lock();
        let was_stalled = condition.stalled_for(now.saturating_sub(CHECKPOINT_INTERVAL));
        condition.delay.take_if(|(sequence, _)| *sequence < first);
        condition.outbound.observe(outbound, now);
        if let Some(transit) = condition
            .transit
            .filter(|transit| transit.sequence == first)
        {
            condition.outbound.excuse(transit, now);
        }
        condition.inbound.observe(inbound, now);
        if was_stalled.is_none() && condition.stalled_for(now).is_some() {
            tracing::warn!(link = %self.name, "link has records and makes no progress");
        }
    }

    /// Returns the link's state, and the failure that explains the state.
    fn state(&self) -> (State, Option<Failure>) {
        if self.link.paused {
            return (State::Paused, None);
        }
        if let Some(obstacle) = self.set_aside.obstacle() {
            return (State::Blocked, Some(obstacle));
        }
        let condition = self.condition.lock();
        let (state, failure) = condition.state(self.moment());
        (state, failure.cloned())
    }

    pub(crate) fn status(&self) -> Status {
        let unread = self.feeds.unread();
        let (pending, since_ms) = self.outbox.backlog(self.link.created_ms);
        let time = self.remote.env.timeline();
        let postponed_ms = self.feeds.postponed_since_ms().filter(|ms| *ms >= 0);
        let since_ms = since_ms.into_iter().chain(postponed_ms).min();
        let age_ms = since_ms.map_or(0, |since| time.age_ms(since).max(0));
        let spec = &self.link.spec;
        let inbound = match Kind::of(spec) {
            _ if spec.inbound.is_empty() => Some(0),
            Kind::Kafka => *self.inbound_lag.lock(),
            // MQTT does not report the remote's backlog, so the lag covers only `--out`.
            Kind::Mqtt => (!spec.out.is_empty()).then_some(0),
        };
        let lags = unread.zip(inbound);

        let (state, cause) = self.state();
        let (set_aside, set_aside_topics) = self.set_aside.summary();
        let condition = self.condition.lock();
        let stalled_seconds = condition
            .stalled_for(self.remote.env.now())
            .map(|waited| waited.as_secs());
        let stall = match stalled_seconds {
            Some(seconds) if state == State::Stalled => {
                Some(plain!("the link has made no progress for {seconds} s"))
            }
            _ => None,
        };

        let failure = cause.as_ref().or(condition.last_failure.as_ref());
        let reason = failure.map(|failure| failure.reason.clone());
        let record = cause.as_ref().and_then(|cause| cause.record.as_deref());
        let could_set_aside = self.on_reject() == OnReject::Block
            && record.and_then(|name| self.outbox.find(name)).is_some();
        let advice = could_set_aside
            .then(|| plain!("with --on-reject set-aside, other messages would go on"));
        let error = stall
            .into_iter()
            .chain(reason)
            .chain(advice)
            .chain(self.counters.losses())
            .reduce(|first, second| first.then("; ").then(second));

        Status {
            state,
            last_error: error.as_ref().map(ToString::to_string),
            marked_texts: Vec::from_iter(error),
            blocked_record: cause.as_ref().and_then(|cause| cause.record.clone()),
            named_topic: failure.and_then(|failure| failure.topic.clone()),
            lag_records: lags.map(|(out, inbound)| (out + pending).saturating_add(inbound)),
            // The age of a record that is still at the remote is not known.
            lag_seconds: lags
                .filter(|lags| lags.1 == 0)
                .map(|_| age_ms.unsigned_abs() / 1000),
            sent: Some(self.counters.sent.get()),
            received: Some(self.counters.received.get()),
            skipped: self.counters.skipped(),
            address: condition.address.clone(),
            stalled_seconds,
            session_expiry_seconds: *self.session_expiry_s.lock(),
            lost_sessions: Some(self.counters.lost_sessions.get()).filter(|count| *count > 0),
            set_aside: Some(set_aside).filter(|count| *count > 0),
            set_aside_topics,
        }
    }

    /// Describes the trouble of a link that needs an operator. The text begins with `link NAME `,
    /// and names no MQTT topic, because its reader may lack the right to that topic.
    pub(crate) fn fault(&self) -> Option<TopicText> {
        let now = self.remote.env.now();
        let (state, current_failure) = self.state();
        let (set_aside, _) = self.set_aside.summary();
        let condition = self.condition.lock();

        let trouble = if let Some(stalled) = condition.stalled_for(now) {
            let seconds = stalled.as_secs();
            let state = state.name();
            format!("has records and has made no progress for {seconds} s; its state is {state}")
        } else if state == State::Blocked {
            "is blocked".to_owned()
        } else if let Some(down) = condition.down_for(now) {
            format!("has been disconnected for {} s", down.as_secs())
        } else if set_aside > 0 {
            format!(
                "has set aside {set_aside} of its messages, which their destination has rejected"
            )
        } else {
            return None;
        };

        let cause = match &current_failure {
            None if state == State::Connecting => condition.last_failure.as_ref(),
            _ => current_failure.as_ref(),
        };
        Some(match cause.filter(|cause| cause.topic.is_none()) {
            Some(cause) => plain!("link {} {trouble}: ", self.name).then(cause.reason.clone()),
            None => plain!("link {} {trouble}", self.name),
        })
    }

    /// Skips the record at which the link is blocked or stalled, and returns the record's name.
    pub(crate) fn skip(&self) -> Option<String> {
        let record = self.state().1?.record?;
        match self.outbox.find(&record) {
            Some(sequence) => self.outbox.skip(sequence, Skip::Operator),
            None => *self.inbound_skip.lock() = Some(record.clone()),
        }
        let mut condition = self.condition.lock();
        condition.delay = None;
        condition.denial.take_if(|denial| denial.record.is_some());
        if let Some(failure) = &mut condition.last_failure {
            (failure.is_blocked, failure.record) = (false, None);
        }
        self.outbox.set_aside_work.notify_one();
        self.retry.notify_one();
        Some(record)
    }

    /// Ends this run because of a position that must not be stored. The supervisor starts the link
    /// again from the stored checkpoint.
    pub(crate) fn discard(&self, violation: &Violation) -> Failure {
        tracing::error!(link = %self.name, %violation, "{RELOADING}");
        self.selection.node.violations().record(violation);
        self.discarded.cancel();
        Failure::retry(RELOADING)
    }

    /// Keeps this run from storing further checkpoints, since the next run may begin.
    pub(crate) fn end(&self) {
        self.discarded.cancel();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.discarded.is_cancelled()
    }

    /// Stores a checkpoint if the progress has changed.
    pub(crate) async fn save(&self) -> Result<(), Failure> {
        let mut stored = self.stored.lock().await;
        let checkpoint = self.checkpoint(&stored)?;
        self.store(&mut stored, checkpoint).await
    }

    /// Moves the positions that are beyond their `targets` back, and returns the offsets that they
    /// have left. The supervisor starts the link again from the new checkpoint. If a remote's restore
    /// is the cause, the same checkpoint records that `restore` as handled.
    pub(crate) async fn rewind(
        &self,
        targets: &BTreeMap<PartitionId, Offset>,
        restore: Option<RestoreAt>,
    ) -> Result<BTreeMap<PartitionId, Range<Offset>>, Failure> {
        let mut stored = self.stored.lock().await;
        let mut checkpoint = self.checkpoint(&stored)?;
        let ranges = checkpoint.sent.ranges_from(targets);
        if ranges.is_empty() {
            return Ok(ranges);
        }
        for (id, range) in &ranges {
            checkpoint.rewind(*id, range);
        }
        if let Some((restores, restore)) = checkpoint.restores.as_mut().zip(restore) {
            restores.note(restore);
            restores.is_resending = true;
            // The resent records replace no value, so a refill brings the present ones.
            if let Some(copies) = &mut checkpoint.copies {
                copies.filters.clear();
            }
        }

        // Even a write that fails or is abandoned may have taken effect, so the run ends either way.
        let _end = self.discarded.clone().drop_guard();
        self.store(&mut stored, checkpoint).await?;
        tracing::info!(link = %self.name, partitions = ranges.len(), "link rewound");
        Ok(ranges)
    }

    /// Returns the checkpoint that is to follow `stored`.
    fn checkpoint(&self, stored: &Checkpoint) -> Result<Checkpoint, Failure> {
        if self.has_ended() {
            return Err(Failure::retry("the link is restarting; try again"));
        }

        let image = self.broker.image();
        let mut sent = self
            .outbox
            .checked_sent(&stored.sent)
            .map_err(|violation| self.discard(&violation))?;
        sent.offsets.retain(|id, _| image.partition(*id).is_some());
        let mut backlogs = self.feeds.backlogs();
        self.outbox.add_unsent(&mut backlogs);

        // The positions are read first, so that no position passes a deletion that the copies do
        // not list.
        let copies = self.feeds.refill.copies(&self.outbox);

        let mut resent_ends = stored.resent_ends.clone();
        resent_ends.retain(|id, end| sent.offsets.get(id).is_some_and(|next| *next < *end));

        let mut checkpoint = Checkpoint {
            copies: Some(copies),
            producer: self.producer.lock().clone(),
            backlogs,
            link_id: self.link.id,
            sent,
            received: self.received.lock().clone(),
            resent_ends,
            times: None,
            restores: None,
        };
        if matches!(Kind::of(&self.link.spec), Kind::Mqtt) {
            self.observe_time();
            checkpoint.times = Some(self.times.to_store(&image, &checkpoint));
            if image.feature_level >= FeatureLevel::V9 {
                let mut restores = self.restores.lock().clone();
                restores.is_resending &= !checkpoint.resent_ends.is_empty();
                checkpoint.restores = Some(restores);
            }
        }
        Ok(checkpoint)
    }

    async fn store(&self, stored: &mut Checkpoint, checkpoint: Checkpoint) -> Result<(), Failure> {
        if let (Some(stored), Some(newer)) = (&mut stored.times, &checkpoint.times) {
            stored.catch_up_with(newer);
        }

        if checkpoint != *stored {
            // A node that has regained the partition must not overwrite another node's later
            // checkpoint.
            self.ownership.epoch()?;
            let store = self.broker.mqtt().link_store();
            let saved = store.save(&self.name, Some(checkpoint.encode())).await;
            saved.map_err(|code| Failure::retry(format!("failed to store positions: {code}")))?;
            *stored = checkpoint;
        }
        Ok(())
    }
}

/// The methods that the transports call.
impl Running {
    pub(crate) fn on_reject(&self) -> OnReject {
        OnReject::of(&self.link.spec, self.broker.image().feature_level)
    }

    /// Brings the history of the clock up to the present, and returns that present.
    pub(crate) fn observe_time(&self) -> Timeline {
        self.times.observe(&self.selection, &self.feeds)
    }

    /// Records that the remote at `address` has accepted the login.
    pub(crate) fn connected(&self, address: &str) {
        let mut condition = self.condition.lock();
        let moment = self.moment();
        condition.connected = Some(moment);
        condition.address = Some(address.to_owned());
        condition.transit = None;
        self.is_connected.send_replace(true);
        if condition.blocked_by(moment).is_none() {
            tracing::info!(link = %self.name, address, "link connected");
        }
    }

    /// Records a login at an MQTT remote, and whether the remote had the link's session.
    pub(crate) fn note_session(&self, address: &str, is_present: bool) {
        let now = self.remote.env.now();
        let effects = self.feeds.refill.note_login(address, is_present, now);
        if effects.has_moved {
            self.received.lock().doubt_subscriptions();
        }
        if effects.lacks_deletions {
            self.counters.missed_deletions(address);
        }
        self.feeds.wake();
    }

    /// Records the expiry of the link's session, which matters only with `--in`.
    pub(crate) fn note_session_expiry(&self, seconds: Option<u32>) {
        let has_inbound = !self.link.spec.inbound.is_empty();
        *self.session_expiry_s.lock() = if has_inbound { seconds } else { None };
    }

    /// Records that a connection test has found no session of the link. The remote may also have
    /// lost the retained messages.
    pub(crate) fn note_lost_session(&self) {
        self.received.lock().doubt_subscriptions();
        self.feeds.refill.note_lost_session(self.remote.env.now());
        self.feeds.wake();
    }

    /// Records a login without CONNACK, at which an MQTT remote may have begun a new session.
    pub(crate) fn note_unanswered_login(&self, address: &str) {
        if self.feeds.refill.was_last_login(address) {
            self.received.lock().doubt_subscriptions();
        }
    }

    /// Checks that the link may store inbound records now. Returns the guard for the appends.
    pub(crate) async fn admit_appends(&self) -> Result<Guard, Failure> {
        self.ownership.check().await?;
        self.selection.check_user()?;
        self.ownership.guard()
    }

    /// Waits before the next try, unless an operator skips a record. Returns whether one has.
    pub(crate) async fn rest(&self, pause: Duration) -> bool {
        let skipped = self.remote.env.timeout(pause, self.retry.notified());
        skipped.await.is_ok()
    }

    /// Makes the next attempt follow at once, because the cause of a close is out of the way.
    pub(crate) fn end_back_off(&self) {
        self.retry.notify_one();
    }

    /// Records that `--in` is denied or blocked, while `--out` goes on. `None` clears the denial.
    pub(crate) fn note_denial(&self, denial: Option<Failure>) {
        let mut condition = self.condition.lock();
        if let Some(Failure { reason, .. }) = &denial
            && denial != condition.denial
        {
            tracing::warn!(link = %self.name, %reason, "link is denied its inbound topics; retrying");
        }
        condition.denial = denial;
    }

    /// Records that an MQTT remote has granted all of `--in`. The link may still be blocked at a
    /// message that has arrived before the SUBACK.
    pub(crate) fn note_subscribed(&self) {
        let mut condition = self.condition.lock();
        condition.denial.take_if(|denial| denial.record.is_none());
    }

    /// Records that the message with this sequence has to be resent on the same connection.
    pub(crate) fn note_delay(&self, sequence: u64, failure: Failure) {
        let first = self.outbox.first_sequence();
        let delay = &mut self.condition.lock().delay;
        if delay
            .as_ref()
            .is_none_or(|(noted, _)| !(first..sequence).contains(noted))
        {
            *delay = Some((sequence, failure));
        }
    }

    /// Reports the large transfer for which the oldest record in flight waits, or with `None` that there is none.
    pub(crate) fn note_transit(&self, transit: Option<Transit>) {
        self.condition.lock().transit = transit;
    }

    /// Counts further bytes of an incomplete Fetch response as progress.
    pub(crate) fn note_inbound_bytes(&self) {
        self.condition.lock().inbound.restart(self.remote.env.now());
    }

    /// Counts inbound records that are durable here.
    pub(crate) fn received(&self, count: u64) {
        self.counters.received.inc_by(count);
    }

    /// Counts and logs skipped inbound records.
    pub(crate) fn skipped(&self, why: Skip, count: u64, record: &dyn Display) {
        self.counters.skip(why, count, record);
    }

    /// Whether an operator has skipped this inbound record; true only once.
    pub(crate) fn take_skip(&self, record: &str) -> bool {
        let skip = &mut *self.inbound_skip.lock();
        skip.take_if(|skipped| *skipped == *record).is_some()
    }

    /// Sets the number of unread records at the remote. `None` means unknown.
    pub(crate) fn inbound_lag(&self, records: Option<u64>) {
        *self.inbound_lag.lock() = records;
    }

    /// Reduces the lag by the offsets that a position has passed since the last
    /// [`Running::inbound_lag`].
    pub(crate) fn inbound_passed(&self, offsets: u64) {
        let mut lag = self.inbound_lag.lock();
        *lag = lag.map(|lag| lag.saturating_sub(offsets));
    }

    pub(crate) fn remote_position(&self, topic: &str, partition: i32) -> Option<RemotePosition> {
        let key = (topic.to_owned(), partition);
        self.received.lock().positions.get(&key).copied()
    }

    /// Records that a remote partition's records below `next` are durable here.
    pub(crate) fn set_remote_position(&self, topic: &str, partition: i32, next: RemotePosition) {
        let key = (topic.to_owned(), partition);
        self.received.lock().positions.insert(key, next);
    }

    /// The start of a remote partition without a position or a noted end.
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
