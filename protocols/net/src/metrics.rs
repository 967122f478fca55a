//! The metrics of the network layer. The labels are bounded: listener names and a few reasons.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use mainstem_env::metric;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

use crate::NetError;

/// The metrics of all listeners of a node, and the source of its connection ids. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NetMetrics {
    connections: IntGaugeVec,
    accepted: IntCounterVec,
    refused: IntCounterVec,
    without_files: IntCounterVec,
    received: IntCounterVec,
    sent: IntCounterVec,
    last_id: Arc<AtomicU64>,
    /// The names of the running listeners.
    listeners: Arc<Mutex<BTreeSet<&'static str>>>,
}

/// The traffic of some listeners since the node started.
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    /// The number of accepted connections.
    pub connections: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// The metrics of one listener, looked up once.
#[derive(Debug, Clone)]
pub(crate) struct ListenerMetrics {
    name: &'static str,
    pub(crate) connections: IntGauge,
    pub(crate) accepted: IntCounter,
    refused: IntCounterVec,
    pub(crate) without_files: IntCounter,
    pub(crate) received: IntCounter,
    pub(crate) sent: IntCounter,
    last_id: Arc<AtomicU64>,
}

/// Counts a connection as live until dropped.
pub(crate) struct LiveConnection(IntGauge);

// === impl NetMetrics ===

impl NetMetrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// The metrics are already registered.
    pub fn register(registry: &Registry) -> Result<Self, NetError> {
        Ok(Self {
            connections: metric!(registry, IntGaugeVec "mainstem_connections" ["listener"],
                "Open connections."
            )?,
            accepted: metric!(registry,
                IntCounterVec "mainstem_connections_accepted_total" ["listener"],
                "Connections accepted and served."
            )?,
            refused: metric!(registry,
                IntCounterVec "mainstem_connections_refused_total" ["listener", "reason"],
                "Connections rejected at a limit, for their PROXY header, in the TLS handshake, \
                 or because accept failed."
            )?,
            without_files: metric!(registry,
                IntCounterVec "mainstem_connections_out_of_files_total" ["listener"],
                "Connections rejected, and accepts that failed, at the limit of open files."
            )?,
            received: metric!(registry, IntCounterVec "mainstem_received_bytes_total" ["listener"],
                "Bytes read from connections."
            )?,
            sent: metric!(registry, IntCounterVec "mainstem_sent_bytes_total" ["listener"],
                "Bytes written to connections."
            )?,
            last_id: Arc::default(),
            listeners: Arc::default(),
        })
    }

    /// The sum over the listeners whose names begin with `prefix`.
    pub fn traffic(&self, prefix: &str) -> Traffic {
        let listeners = self.listeners.lock();
        let sum = |counters: &IntCounterVec| {
            let names = listeners.iter().filter(|name| name.starts_with(prefix));
            names
                .map(|name| counters.with_label_values(&[*name]).get())
                .sum()
        };
        Traffic {
            connections: sum(&self.accepted),
            received_bytes: sum(&self.received),
            sent_bytes: sum(&self.sent),
        }
    }

    pub(crate) fn listener(&self, name: &'static str) -> ListenerMetrics {
        self.listeners.lock().insert(name);
        // These reasons are reported from the start. Other reasons appear with their first event.
        for reason in ["limit", "error"] {
            self.refused.with_label_values(&[name, reason]);
        }
        ListenerMetrics {
            name,
            connections: self.connections.with_label_values(&[name]),
            accepted: self.accepted.with_label_values(&[name]),
            refused: self.refused.clone(),
            without_files: self.without_files.with_label_values(&[name]),
            received: self.received.with_label_values(&[name]),
            sent: self.sent.with_label_values(&[name]),
            last_id: Arc::clone(&self.last_id),
        }
    }
}

// === impl ListenerMetrics ===

impl ListenerMetrics {
    /// Returns a connection id that is unique among all listeners of these metrics.
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn count_rejected(&self, reason: &'static str) {
        self.refused.with_label_values(&[self.name, reason]).inc();
    }

    pub(crate) fn live(&self) -> LiveConnection {
        self.connections.inc();
        LiveConnection(self.connections.clone())
    }
}

// === impl LiveConnection ===

impl Drop for LiveConnection {
    fn drop(&mut self) {
        self.0.dec();
    }
}
