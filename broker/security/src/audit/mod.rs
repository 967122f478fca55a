//! The audit log: failed logins, denials and changes, as JSON lines in a file or in the node's log.
//!
//! Recording never waits for the disk. Events are gathered for [`GATHER`], which folds repeats, and
//! then written by one task.

mod events;
mod recent;

use std::{
    fmt::Display,
    io::{self, IoSlice},
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use mainstem_admin_types::security::Denial;
use mainstem_broker_core::{BrokerError, Caller, Core, Protocol, core::SecurityError};
use mainstem_env::{Env, OpenMode, metric};
use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec};
use tokio::sync::Notify;

pub use self::events::rfc3339;
use self::{
    events::{Event, Kind, PendingEvents},
    recent::RecentDenials,
};

/// The `tracing` target of events that go to the node's log. The log message is the JSON line.
pub const AUDIT_TARGET: &str = "mainstem::audit";

/// The time for which events are collected before a write, so that repeats can be folded.
const GATHER: Duration = Duration::from_millis(500);

/// Records security events. Cheap to clone; no method blocks.
#[derive(Clone)]
pub struct Audit(Arc<AuditShared>);

/// A function that gets the claimed caller and the reason of each failed login.
type LoginObserver = Box<dyn Fn(&Caller, &str) + Send + Sync>;

struct AuditShared {
    env: Env,
    pending: Mutex<PendingEvents>,
    recent: Mutex<RecentDenials>,
    recent_logins: Mutex<RecentDenials>,
    recent_narrowed: Mutex<RecentDenials>,
    login_observer: OnceLock<LoginObserver>,
    recorded: Notify,
    logins: IntCounterVec,
    denied: IntCounterVec,
    skipped_deliveries: IntCounter,
    narrowed: IntCounter,
}

// === impl Audit ===

impl Audit {
    pub(crate) fn start(core: &Arc<Core>) -> Result<Self, BrokerError> {
        if let Some(path) = &core.config.security.audit_file {
            append(&core.env, path, "").map_err(|source| SecurityError::AuditFile {
                path: path.clone(),
                source,
            })?;
        }

        let logins = metric!(core.registry,
            IntCounterVec "mainstem_logins_total" ["protocol", "result"],
            "Logins, by protocol and result (ok, failed). Each admin request is one."
        )?;
        let denied = metric!(core.registry,
            IntCounterVec "mainstem_denied_total" ["protocol", "operation"],
            "Operations that the ACLs denied. The operation deliver counts MQTT messages that \
             matched the granted part of a subscription and were then withheld, as by a Deny."
        )?;
        let narrowed = metric!(core.registry, IntCounter "mainstem_narrowed_subscriptions_total",
            "MQTT subscriptions from which the ACLs withhold topics, counted at SUBSCRIBE, when a \
             session resumes, and when its ACLs change."
        )?;

        for protocol in [Protocol::Kafka, Protocol::Mqtt, Protocol::Admin] {
            for result in ["ok", "failed"] {
                logins.with_label_values(&[protocol.name(), result]);
            }
        }

        let audit = Self(Arc::new(AuditShared {
            env: core.env.clone(),
            pending: Mutex::default(),
            recent: Mutex::new(RecentDenials::new(core.node_id().0)),
            recent_logins: Mutex::new(RecentDenials::new(core.node_id().0)),
            recent_narrowed: Mutex::new(RecentDenials::new(core.node_id().0)),
            login_observer: OnceLock::new(),
            narrowed,
            recorded: Notify::new(),
            skipped_deliveries: denied.with_label_values(&[Protocol::Mqtt.name(), "deliver"]),
            logins,
            denied,
        }));

        core.spawn("audit", audit.clone().run(core.clone()));
        Ok(audit)
    }

    /// Counts a login.
    pub(crate) fn logged_in(&self, caller: &Caller) {
        let labels = [caller.protocol.name(), "ok"];
        self.0.logins.with_label_values(&labels).inc();
    }

    /// Records and counts a failed login. `caller.principal` is the claimed user, `method` is the
    /// login method, and `reason` is a short label.
    pub fn login_failed(&self, caller: &Caller, method: &'static str, reason: &'static str) {
        let labels = [caller.protocol.name(), "failed"];
        self.0.logins.with_label_values(&labels).inc();
        self.record(Event::new(Kind::LoginFailed, caller, method, &reason));
        let now_ms = self.0.env.wall_ms();
        self.0
            .recent_logins
            .lock()
            .add(caller, method, reason, now_ms);
        if let Some(observer) = self.0.login_observer.get() {
            observer(caller, reason);
        }
    }

    /// Passes the claimed caller and the reason of each failed login to `observer`, which must not
    /// block. Only the first observer is kept.
    pub fn on_failed_login(&self, observer: impl Fn(&Caller, &str) + Send + Sync + 'static) {
        self.0.login_observer.get_or_init(|| Box::new(observer));
    }

    /// The last failed logins, newest first. `operation` is the method, and `resource` the reason.
    pub fn recent_failed_logins(&self) -> Vec<Denial> {
        self.0.recent_logins.lock().list()
    }

    /// Lists and counts a granted MQTT subscription from which the ACLs withhold topics. No event
    /// is recorded, because no request was denied.
    pub fn narrowed(&self, caller: &Caller, filter: &str) {
        self.0.narrowed.inc();
        let resource = format!("{}{filter}", crate::FILTER_PREFIX);
        let now_ms = self.0.env.wall_ms();
        self.0
            .recent_narrowed
            .lock()
            .add(caller, "read", &resource, now_ms);
    }

    /// The last narrowed subscriptions, newest first.
    pub fn recent_narrowed(&self) -> Vec<Denial> {
        self.0.recent_narrowed.lock().list()
    }

    /// Records and counts a denial.
    pub fn denied(&self, caller: &Caller, operation: &'static str, resource: &dyn Display) {
        let labels = [caller.protocol.name(), operation];
        self.0.denied.with_label_values(&labels).inc();
        let resource = resource.to_string();
        let now_ms = self.0.env.wall_ms();
        let recent = &self.0.recent;
        recent.lock().add(caller, operation, &resource, now_ms);
        self.record(Event::new(Kind::Denied, caller, operation, &resource));
    }

    /// The last denials, newest first.
    pub fn recent_denials(&self) -> Vec<Denial> {
        self.0.recent.lock().list()
    }

    /// Counts MQTT deliveries that were withheld. No event is recorded, because the subscriber did
    /// nothing.
    pub fn skipped_deliveries(&self, count: u64) {
        self.0.skipped_deliveries.inc_by(count);
    }

    /// Records a change, such as `add-user`; `resource` is the user or the whole rule.
    pub fn changed(&self, caller: &Caller, operation: &'static str, resource: &dyn Display) {
        self.record(Event::new(Kind::Change, caller, operation, resource));
    }

    fn record(&self, event: Event) {
        let now_ms = self.0.env.wall_ms();
        self.0.pending.lock().add(event, now_ms);
        self.0.recorded.notify_one();
    }

    async fn run(self, core: Arc<Core>) {
        loop {
            let gathered = core.stop.run_until_cancelled(async {
                self.0.recorded.notified().await;
                core.env.sleep(GATHER).await;
            });
            let is_last = gathered.await.is_none();
            let pending = std::mem::take(&mut *self.0.pending.lock());
            let env = core.env.clone();
            let config = core.config.clone();
            let write = move || write(&env, config.security.audit_file.as_deref(), pending);
            core.env.blocking("audit", write).await;
            if is_last {
                return;
            }
        }
    }
}

fn write(env: &Env, file: Option<&Path>, pending: PendingEvents) {
    let lines = pending.into_lines();
    if lines.is_empty() {
        return;
    }
    if let Some(path) = file {
        let Err(error) = append(env, path, &lines) else {
            return;
        };
        let file = path.display();
        tracing::error!(%error, %file, "failed to write the audit file; its events follow here");
    }
    for line in lines.lines() {
        tracing::info!(target: AUDIT_TARGET, "{line}");
    }
}

/// Appends to the audit file. The file is reopened each time, so that it can be rotated by renaming
/// or truncating.
fn append(env: &Env, path: &Path, lines: &str) -> io::Result<()> {
    let file = env.fs.open(path, OpenMode::Create)?;
    if lines.is_empty() {
        return Ok(());
    }
    let end = file.len()?;
    let written = file.write_all_vectored_at(&[IoSlice::new(lines.as_bytes())], end);
    if written.is_err() {
        // Half a line would also break the next one.
        let _ = file.set_len(end);
    }
    written
}
