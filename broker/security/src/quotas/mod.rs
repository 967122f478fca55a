//! Client quotas, for both protocols together.
//!
//! The limits are metadata ([`entities`]). Each node keeps a token bucket per owner and rate
//! ([`bucket`]), which outlives connections, and counts connections ([`slots`]). A connection's
//! [`Meter`] looks up the buckets again whenever the limits have changed.

mod bucket;
mod entities;
mod slots;

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_broker_core::{
    Caller, Core,
    rights::{Cluster, Permit, op},
};
use mainstem_metadata::{Command, security::SecurityState};
use parking_lot::Mutex;

use self::{bucket::Bucket, slots::Slots};
use crate::{AdminError, Audit, EntityName, QuotaChange, QuotaEntity, QuotaKey, check_may_change};

/// The interval at which full and unused buckets are dropped.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);
/// The longest wait for a new connection. A connection that would wait longer is closed, as in
/// Kafka.
const ACCEPT_WAIT_MAX: Duration = Duration::from_secs(1);
/// Microseconds of one second that make one percent.
const MICROS_PER_PERCENT: f64 = 10_000.0;

/// A kind of usage that a client is charged for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rate {
    /// Bytes produced or published.
    ProducedBytes,
    /// Bytes fetched or delivered.
    ConsumedBytes,
    /// Microseconds spent on Kafka requests.
    RequestMicros,
    /// Partitions created or deleted.
    Mutations,
    /// MQTT messages published.
    MqttMessages,
}

/// A connection would exceed a `max_connections` quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the max_connections quota is reached")]
pub struct TooManyConnections;

/// The quotas at one node. Cheap to clone.
#[derive(Clone)]
pub struct Quotas(Arc<QuotasShared>);

/// The quotas of one connection. The connection counts against `max_connections` until the meter is
/// dropped.
pub struct Meter {
    shared: Arc<QuotasShared>,
    /// The connection's number in [`Slots`].
    number: usize,
    /// The version of the limits that `limits` is from.
    version: AtomicU64,
    /// One bit for each [`Rate`] that has a limit.
    limited: AtomicU8,
    limits: Mutex<Vec<Limit>>,
}

struct QuotasShared {
    core: Arc<Core>,
    audit: Option<Audit>,
    /// Grows when the limits change. 0 until the first quota is set.
    version: AtomicU64,
    state: Mutex<QuotaState>,
}

#[derive(Default)]
struct QuotaState {
    /// The metadata as of the last change of quotas.
    stored: SecurityState,
    buckets: HashMap<(QuotaEntity, QuotaKey), Arc<Mutex<Bucket>>>,
    slots: Slots,
}

struct Limit {
    rate: Rate,
    per_second: f64,
    bucket: Arc<Mutex<Bucket>>,
}

// === impl Rate ===

impl Rate {
    const ALL: [Self; 5] = [
        Self::ProducedBytes,
        Self::ConsumedBytes,
        Self::RequestMicros,
        Self::Mutations,
        Self::MqttMessages,
    ];

    /// The rate's quota key, and the number of the rate's units in one unit of the key.
    fn key(self) -> (QuotaKey, f64) {
        match self {
            Self::ProducedBytes => (QuotaKey::ProducerByteRate, 1.0),
            Self::ConsumedBytes => (QuotaKey::ConsumerByteRate, 1.0),
            Self::RequestMicros => (QuotaKey::RequestPercentage, MICROS_PER_PERCENT),
            Self::Mutations => (QuotaKey::ControllerMutationRate, 1.0),
            Self::MqttMessages => (QuotaKey::MqttMessageRate, 1.0),
        }
    }

    /// The name of the quota that limits this rate.
    pub fn quota_name(self) -> &'static str {
        self.key().0.name()
    }

    fn bit(self) -> u8 {
        1 << self as u8
    }
}

// === impl Quotas ===

impl Quotas {
    /// Follows the limits in the metadata until the node stops.
    pub fn start(core: &Arc<Core>, audit: Option<Audit>) -> Self {
        let shared = Arc::new(QuotasShared {
            core: core.clone(),
            audit,
            version: AtomicU64::new(0),
            state: Mutex::default(),
        });
        shared.refresh();
        core.spawn("quotas", shared.clone().follow());
        Self(shared)
    }

    /// Charges a new connection to `connection_creation_rate`. Returns the time to wait before
    /// serving the connection, or `None` if the connection must be closed.
    pub fn accept(&self, address: IpAddr) -> Option<Duration> {
        if self.0.version.load(Ordering::Acquire) == 0 {
            return Some(Duration::ZERO);
        }

        let key = QuotaKey::ConnectionCreationRate;
        let mut state = self.0.state.lock();
        let Some((owner, per_second)) = entities::of_address(&state.stored, address, key) else {
            return Some(Duration::ZERO);
        };

        let mut bucket = state
            .buckets
            .entry((owner, key))
            .or_insert_with(|| self.0.new_bucket(key))
            .lock();
        let now = self.0.core.env.now();
        let wait = bucket.charge(per_second, 1.0, now);
        if wait > ACCEPT_WAIT_MAX {
            bucket.charge(per_second, -1.0, now);
            return None;
        }
        Some(wait)
    }

    /// Counts a connection once the user and client id are known. An MQTT connection that takes
    /// over the same client id of the same user does not count twice.
    ///
    /// # Errors
    /// The user, client id or address has reached the `max_connections` quota.
    pub fn connect(&self, caller: &Caller) -> Result<Meter, TooManyConnections> {
        let state = &mut *self.0.state.lock();
        // A default or an address's limit must not lock the bootstrap user out.
        let is_exempt = caller.principal.name() == self.0.core.config.security.bootstrap_user;
        Ok(Meter {
            number: if is_exempt {
                state.slots.add(&state.stored, caller)
            } else {
                state.slots.take(&state.stored, caller)?
            },
            shared: self.0.clone(),
            version: AtomicU64::new(0),
            limited: AtomicU8::new(0),
            limits: Mutex::default(),
        })
    }

    /// Every entity that has a quota.
    pub fn list(&self) -> Vec<(QuotaEntity, BTreeMap<QuotaKey, f64>)> {
        let quotas = self.0.core.image().security.quotas.clone();
        quotas.into_iter().collect()
    }

    /// The quotas of exactly this entity.
    pub fn of(&self, entity: &QuotaEntity) -> BTreeMap<QuotaKey, f64> {
        let image = self.0.core.image();
        image
            .security
            .quotas
            .get(entity)
            .cloned()
            .unwrap_or_default()
    }

    /// Applies Kafka's checks to the entity, key and value of a change.
    ///
    /// # Errors
    /// INVALID_REQUEST, with the reason.
    pub fn validate(change: &QuotaChange) -> Result<(), AdminError> {
        entities::validate(change)
    }

    /// Applies all changes or none. The changes are in force at this node when the call returns.
    ///
    /// # Errors
    /// The caller may not alter the cluster or the cluster's configs. Or a change is invalid, or
    /// concerns a user that the caller may not change.
    pub async fn alter(
        &self,
        caller: &Caller,
        mut changes: Vec<QuotaChange>,
    ) -> Result<(), AdminError> {
        let QuotasShared { core, audit, .. } = &*self.0;
        let permit = core.rights(caller).cluster(op::AlterQuotas)?;
        for change in &mut changes {
            entities::validate(change)?;
            entities::normalize(&mut change.entity);
            if let (Some(audit), Some(EntityName::Named(user))) = (audit, &change.entity.user) {
                check_may_change(&core.config.security, audit, caller, user)?;
            }
        }
        self.0.commit(permit, changes.clone()).await?;
        let Some(audit) = audit else {
            return Ok(());
        };
        for QuotaChange { entity, key, value } in &changes {
            let quota = format!("{entity}: {}", key.name());
            match value {
                Some(value) => audit.changed(caller, "set-quota", &format!("{quota}={value}")),
                None => audit.changed(caller, "remove-quota", &quota),
            }
        }
        Ok(())
    }
}

// === impl QuotasShared ===

impl QuotasShared {
    /// Creates a bucket that holds as many seconds of the rate as Kafka's quota windows span.
    fn new_bucket(&self, key: QuotaKey) -> Arc<Mutex<Bucket>> {
        let kafka = &self.core.config.kafka;
        let (windows, window_s) = if key == QuotaKey::ControllerMutationRate {
            (kafka.mutation_windows, kafka.mutation_window_s)
        } else {
            (kafka.quota_windows, kafka.quota_window_s)
        };
        let burst_s = f64::from(windows) * f64::from(window_s);
        Arc::new(Mutex::new(Bucket::new(burst_s)))
    }

    async fn commit(
        &self,
        _: Permit<op::AlterQuotas, Cluster>,
        changes: Vec<QuotaChange>,
    ) -> Result<(), AdminError> {
        let command = Command::AlterQuotas { changes };
        self.core.metadata.propose(command).await?;
        self.refresh();
        Ok(())
    }

    async fn follow(self: Arc<Self>) {
        let core = &self.core;
        let mut changes = core.metadata.changes();
        let mut prune = core.env.sleep_until_tick(PRUNE_INTERVAL);
        loop {
            self.refresh();
            tokio::select! {
                biased;
                () = core.stop.cancelled() => return,
                () = &mut prune => {
                    prune = core.env.sleep_until_tick(PRUNE_INTERVAL);
                    let now = core.env.now();
                    self.state.lock().buckets.retain(|_, bucket| {
                        Arc::strong_count(bucket) > 1 || !bucket.lock().is_full(now)
                    });
                }
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Loads the limits from the current metadata.
    fn refresh(&self) {
        let state = &mut *self.state.lock();
        let image = self.core.image();
        let old = &state.stored.quotas;
        let new = &image.security.quotas;
        if old.ptr_eq(new) || (old.is_empty() && new.is_empty()) {
            return;
        }
        state.slots.recount(&state.stored, &image.security);
        state.stored.quotas = new.clone();
        self.version.fetch_add(1, Ordering::Release);
    }
}

// === impl Meter ===

impl Meter {
    /// Takes `amount` from the bucket, and returns the time for which the client must be paused. An
    /// amount of 0 only reads the debt. Without a quota for this rate, the call costs three atomic
    /// loads.
    #[inline]
    pub fn charge(&self, rate: Rate, amount: u64) -> Duration {
        let pause = self.with_limit(rate, |limit| {
            let now = self.shared.core.env.now();
            let mut bucket = limit.bucket.lock();
            bucket.charge(limit.per_second, amount as f64, now)
        });
        pause.unwrap_or_default()
    }

    /// The units per second, if there is a quota.
    #[inline]
    pub fn limit(&self, rate: Rate) -> Option<f64> {
        self.with_limit(rate, |limit| limit.per_second)
    }

    /// Moves the connection to the quotas of a new client id.
    pub fn set_client_id(&self, client_id: &Arc<str>) {
        {
            let state = &mut *self.shared.state.lock();
            state.slots.rename(&state.stored, self.number, client_id);
        }
        self.find_limits();
    }

    fn with_limit<T>(&self, rate: Rate, each: impl FnOnce(&Limit) -> T) -> Option<T> {
        if self.version.load(Ordering::Relaxed) != self.shared.version.load(Ordering::Acquire) {
            self.find_limits();
        }
        if self.limited.load(Ordering::Relaxed) & rate.bit() == 0 {
            return None;
        }
        let limits = self.limits.lock();
        limits.iter().find(|limit| limit.rate == rate).map(each)
    }

    fn find_limits(&self) {
        let state = &mut *self.shared.state.lock();
        let Some(caller) = state.slots.caller(self.number) else {
            return;
        };

        let limits: Vec<Limit> = Rate::ALL
            .into_iter()
            .filter_map(|rate| {
                let (key, units) = rate.key();
                let (owner, value) = entities::of_client(&state.stored, caller, key)?;
                let bucket = state.buckets.entry((owner, key));
                Some(Limit {
                    rate,
                    per_second: value * units,
                    bucket: bucket
                        .or_insert_with(|| self.shared.new_bucket(key))
                        .clone(),
                })
            })
            .collect();
        let limited = limits.iter().map(|limit| limit.rate.bit()).sum();

        *self.limits.lock() = limits;
        self.limited.store(limited, Ordering::Relaxed);
        let version = self.shared.version.load(Ordering::Acquire);
        self.version.store(version, Ordering::Relaxed);
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        let state = &mut *self.shared.state.lock();
        state.slots.release(&state.stored, self.number);
    }
}
