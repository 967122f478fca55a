//! What the network layer counts. Labels are the names of listeners and a few reasons: bounded.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry};

use crate::NetError;

/// The metrics of all listeners of a node, and the source of its connection ids. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NetMetrics {
    connections: IntGaugeVec,
    accepted: IntCounterVec,
    refused: IntCounterVec,
    received: IntCounterVec,
    sent: IntCounterVec,
    last_id: Arc<AtomicU64>,
    /// The names of the listeners that serve.
    listeners: Arc<Mutex<BTreeSet<&'static str>>>,
}

/// What some listeners have carried since the node started.
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    /// Connections accepted.
    pub connections: u64,
    /// Bytes read.
    pub received_bytes: u64,
    /// Bytes written.
    pub sent_bytes: u64,
}

/// The metrics of one listener, looked up once.
#[derive(Debug, Clone)]
pub(crate) struct ListenerMetrics {
    name: &'static str,
    pub(crate) connections: IntGauge,
    pub(crate) accepted: IntCounter,
    refused: IntCounterVec,
    pub(crate) received: IntCounter,
    pub(crate) sent: IntCounter,
    last_id: Arc<AtomicU64>,
}

/// Counts a connection as live until dropped.
pub(crate) struct Live(IntGauge);

// === impl NetMetrics ===

impl NetMetrics {
    /// Makes the metrics and registers them.
    ///
    /// # Errors
    /// They are registered already.
    pub fn register(registry: &Registry) -> Result<Self, NetError> {
        let counter = |name: &str, help: &str, labels: &[&str]| -> Result<_, NetError> {
            let counter = IntCounterVec::new(Opts::new(name, help), labels)?;
            registry.register(Box::new(counter.clone()))?;
            Ok(counter)
        };
        let live = Opts::new("mainstem_connections", "Open connections.");
        let connections = IntGaugeVec::new(live, &["listener"])?;
        registry.register(Box::new(connections.clone()))?;
        Ok(Self {
            connections,
            accepted: counter(
                "mainstem_connections_accepted_total",
                "Connections accepted and served.",
                &["listener"],
            )?,
            refused: counter(
                "mainstem_connections_refused_total",
                "Connections rejected at a limit, for their PROXY header, in the TLS handshake, or \
                 because accept failed.",
                &["listener", "reason"],
            )?,
            received: counter(
                "mainstem_received_bytes_total",
                "Bytes read from connections.",
                &["listener"],
            )?,
            sent: counter(
                "mainstem_sent_bytes_total",
                "Bytes written to connections.",
                &["listener"],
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
        // These are reported from the start, the other reasons from their first event on.
        for reason in ["limit", "error"] {
            self.refused.with_label_values(&[name, reason]);
        }
        ListenerMetrics {
            name,
            connections: self.connections.with_label_values(&[name]),
            accepted: self.accepted.with_label_values(&[name]),
            refused: self.refused.clone(),
            received: self.received.with_label_values(&[name]),
            sent: self.sent.with_label_values(&[name]),
            last_id: Arc::clone(&self.last_id),
        }
    }
}

// === impl ListenerMetrics ===

impl ListenerMetrics {
    /// A connection id that no other listener of these metrics gives.
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn count_refused(&self, reason: &'static str) {
        self.refused.with_label_values(&[self.name, reason]).inc();
    }

    pub(crate) fn live(&self) -> Live {
        self.connections.inc();
        Live(self.connections.clone())
    }
}

// === impl Live ===

impl Drop for Live {
    fn drop(&mut self) {
        self.0.dec();
    }
}
