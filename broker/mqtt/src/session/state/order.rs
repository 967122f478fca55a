//! The order of a client's effects (I-MQTT-5).
//!
//! ```text
//! publishes of a connection ──> its will ──> publishes of the next connection
//! ```
//!
//! Within a connection, a publish holds a [`Turn`] until it is enqueued on its partition. When the
//! connection ends, a task waits for these, and then publishes the will. Such tasks of one client
//! run one after the other, and [`SessionState::pending`] completes with the last of them; the next
//! connection publishes nothing before that, unless a will is overdue: then only what goes to the will's
//! partition waits. The entry of a session stays for as long, so the next
//! connection finds it, and a node that it moves to finds the claim (`../lifecycle/release.rs`). What a node
//! that does not answer still holds is rejected by the partition's leader (`../store/fence.rs`).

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

/// The publishes of one connection that are on their way to the log.
#[derive(Debug, Default)]
pub(crate) struct Appends {
    turns: Arc<RwLock<()>>,
    /// Created by the first that is acknowledged.
    chain: Mutex<Option<AppendChain>>,
    /// No publish of the chain that is in flight was routed by an earlier version of the metadata.
    routed_since: AtomicU64,
    /// The last forwarded one that nobody waits for, by partition and QoS. Another node could
    /// overtake it.
    unconfirmed: Mutex<BTreeMap<(PartitionId, QoS), Parked>>,
}

/// A ticket, and how many publishes it stands for.
pub(crate) type Parked = (Ticket, usize);

/// Held until a publish is enqueued.
#[derive(Debug)]
pub(crate) enum Turn {
    /// Of QoS 2, which waits for its intent in the QoS 2 queue; the QoS 2 queue keeps the order.
    Shared { _guard: OwnedRwLockReadGuard<()> },
    /// Of QoS 0 and 1, which must not overtake the QoS 2 queue.
    Exclusive { _guard: OwnedRwLockWriteGuard<()> },
}

/// Completes when all that earlier connections of a client have left is stored or given up.
#[derive(Debug, Clone)]
pub(crate) struct Pending {
    pub(crate) done: CancellationToken,
    pub(crate) overdue_at: Duration,
}

/// Whether the connection has seen the outcome of every publish before the one that has just taken `chain`.
pub(crate) fn is_alone(chain: &AppendChain) -> bool {
    // The other handle is that of `Appends`.
    chain.handles() <= 2
}

// === impl Appends ===

impl Appends {
    pub(crate) async fn turn(&self, qos: QoS) -> Turn {
        let turns = self.turns.clone();
        match qos {
            QoS::ExactlyOnce => Turn::Shared {
                _guard: turns.read_owned().await,
            },
            _ => Turn::Exclusive {
                _guard: turns.write_owned().await,
            },
        }
    }

    /// The chain of a publish that is retried if it fails. After a failure all publishes fail, until the
    /// connection has seen the outcome of each and so retries them in order.
    pub(crate) fn chain(&self, qos: QoS) -> Option<AppendChain> {
        (qos != QoS::AtMostOnce).then(|| {
            let mut chain = self.chain.lock();
            let chain = chain.get_or_insert_default();
            chain.reset_if_unshared();
            chain.clone()
        })
    }

    /// Fails a publish that could overtake one which a leader rejects for its route. The connection then
    /// waits for all that are in flight, and retries in order.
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

    /// Keeps the ticket of a forwarded publish that nobody waits for; returns the one before it.
    pub(crate) fn park(&self, queue: (PartitionId, QoS), ticket: Parked) -> Option<Parked> {
        self.unconfirmed.lock().insert(queue, ticket)
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.turns.try_write().is_ok() && self.unconfirmed.lock().is_empty()
    }

    /// Waits until no publish of a connection that has ended can be overtaken any more.
    pub(crate) async fn settle(&self, metrics: &MqttMetrics, client_id: &str) {
        drop(self.turns.write().await);
        let unconfirmed = std::mem::take(&mut *self.unconfirmed.lock());
        for ((_, qos), (ticket, count)) in unconfirmed {
            // The client sends QoS 1 and 2 again; they only must not be stored later.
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
