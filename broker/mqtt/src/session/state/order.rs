//! The order of a client's effects (I-MQTT-5).
//!
//! ```text
//! publishes of a connection ──> its will ──> publishes of the next connection
//! ```
//!
//! Within a connection, a publish holds an [`AppendTurn`] until the publish is enqueued on its partition.
//! When the connection ends, a task waits for those turns, and then publishes the will. The tasks
//! of one client run one after another, and [`SessionState::pending`] completes with the last task.
//! The next connection publishes nothing before that. If a will is overdue, only the publishes to
//! the will's partition wait.
//!
//! The session's entry stays for that time, so the next connection finds the entry, and a node that
//! the session moves to finds the claim (`../lifecycle/release.rs`). If the former node does not
//! answer, the partition's leader rejects the appends that the node still holds
//! (`../store/fence.rs`).

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_broker_mqtt_routes::Stamp;
use mainstem_log::AppendChain;
use mainstem_record::PartitionId;
use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tokio_util::sync::CancellationToken;

use super::ticket::Ticket;
use crate::metrics::MqttMetrics;

/// The publishes of one connection that are in flight to the log.
#[derive(Debug, Default)]
pub(crate) struct Appends {
    turns: Arc<RwLock<()>>,
    /// The append chain of the connection's QoS 1 and 2 publishes, in which no publish is stored
    /// after an earlier one has failed. Created by the first such publish.
    chain: Mutex<Option<AppendChain>>,
    /// The oldest metadata version by whose routes one of the connection's in-flight QoS 1 or 2
    /// publishes was routed.
    routed_since: AtomicU64,
    /// The ticket of the last publish that was forwarded to another leader and that nobody waits
    /// for, by partition and QoS. Kept because another node could overtake such a publish.
    unconfirmed: Mutex<BTreeMap<(PartitionId, QoS), Parked>>,
}

/// The ticket of a forwarded append that nobody waits for, and the number of publishes in the
/// append.
pub(crate) type Parked = (Ticket, usize);

/// A lock guard that keeps a connection's publishes in order. A publish holds the guard until it is
/// enqueued on its partition.
#[derive(Debug)]
pub(crate) enum AppendTurn {
    /// The shared guard of a QoS 2 publish, which waits in the connection's QoS 2 queue for its
    /// intent to be stored. That queue keeps the order.
    Shared { _guard: OwnedRwLockReadGuard<()> },
    /// The exclusive guard of a QoS 0 or 1 publish, which must not overtake the connection's queued
    /// QoS 2 publishes.
    Exclusive { _guard: OwnedRwLockWriteGuard<()> },
}

/// A signal that completes when every publish and will of a client's earlier connections is stored
/// or dropped.
#[derive(Debug, Clone)]
pub(crate) struct Pending {
    pub(crate) done: CancellationToken,
    pub(crate) overdue_at: Duration,
}

/// Whether the connection has seen the outcome of every publish before the one that has just taken `chain`.
pub(crate) fn is_alone(chain: &AppendChain) -> bool {
    // The other handle belongs to `Appends`.
    chain.handles() <= 2
}

// === impl Appends ===

impl Appends {
    pub(crate) async fn turn(&self, qos: QoS) -> AppendTurn {
        let turns = self.turns.clone();
        match qos {
            QoS::ExactlyOnce => AppendTurn::Shared {
                _guard: turns.read_owned().await,
            },
            _ => AppendTurn::Exclusive {
                _guard: turns.write_owned().await,
            },
        }
    }

    /// Returns the append chain that keeps the connection's QoS 1 and 2 publishes in order, or
    /// `None` for QoS 0. After a failure, all publishes fail until the connection has seen every
    /// outcome, and so retries in order.
    pub(crate) fn chain(&self, qos: QoS) -> Option<AppendChain> {
        (qos != QoS::AtMostOnce).then(|| {
            let mut guard = self.chain.lock();
            let chain = guard.get_or_insert_default();
            chain.reset_if_unshared();
            chain.clone()
        })
    }

    /// Fails a publish transiently if the MQTT routes have changed while earlier publishes of the
    /// connection are in flight, because a leader may reject those. The connection then waits for
    /// all publishes in flight, and retries in order.
    pub(crate) fn check_routes(&self, is_alone: bool, stamp: &Stamp) -> Result<(), PublishError> {
        if is_alone {
            let version = stamp.routed.as_ref().map_or(0, |routed| routed.version);
            self.routed_since.store(version, Ordering::Relaxed);
        } else if stamp.changed_at > self.routed_since.load(Ordering::Relaxed) {
            let reason = "publishes from before a change of the routes are in flight";
            return Err(PublishError::Transient(reason.to_owned()));
        }
        Ok(())
    }

    /// Keeps the ticket of a forwarded publish that nobody waits for, and returns the ticket that
    /// was kept before.
    pub(crate) fn park(&self, queue: (PartitionId, QoS), ticket: Parked) -> Option<Parked> {
        self.unconfirmed.lock().insert(queue, ticket)
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.turns.try_write().is_ok() && self.unconfirmed.lock().is_empty()
    }

    /// Waits until all publishes of an ended connection are enqueued, and the forwarded ones are
    /// answered, so that the will or the next connection cannot overtake them. Failed QoS 0
    /// publishes are counted as dropped.
    pub(crate) async fn settle(&self, metrics: &MqttMetrics, client_id: &str) {
        drop(self.turns.write().await);
        let unconfirmed = std::mem::take(&mut *self.unconfirmed.lock());
        for ((_, qos), (ticket, count)) in unconfirmed {
            // The client resends QoS 1 and 2, so only a loss of QoS 0 is reported. The wait just
            // ensures that no publish is stored later.
            if let (Err(error), QoS::AtMostOnce) = (ticket.await, qos) {
                metrics.report_shed(client_id, count, &error);
            }
        }
    }
}

// === impl Pending ===

impl Pending {
    pub(crate) async fn wait(&self) {
        self.done.cancelled().await;
    }
}
