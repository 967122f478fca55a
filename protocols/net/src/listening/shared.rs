//! The state that a listener shares with its connections, and the limits by which it admits or
//! rejects a connection.

use std::{fmt, net::SocketAddr, sync::Arc};

use mainstem_env::AdmissionClass;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use x509_parser::time::ASN1Time;

use super::{LOG_TARGET, ListenerOptions};
use crate::{
    CertificateSummary, FileLimit, HandshakeQueue, metrics::ListenerMetrics, pending::PendingQueue,
    per_ip::IpPermit, shared_limit::Membership,
};

/// The number of evicted connections, whose tasks have yet to end, by which a listener may exceed
/// its limit.
const EVICTED_MAX: usize = 256;
/// Like [`EVICTED_MAX`], for the file limit, whose reserve may be small.
const EVICTED_FILES_MAX: usize = 16;

pub(super) type CertificateCallback = Box<dyn Fn(SocketAddr, &'static str) + Send + Sync>;

/// The state that a listener shares with its connections.
pub(crate) struct ListenerShared {
    pub(super) options: ListenerOptions,
    pub(super) on_rejected_certificate: CertificateCallback,
    pub(super) port: u16,
    pub(crate) metrics: ListenerMetrics,
    pub(super) pending: Option<PendingQueue>,
    /// The queue of TLS handshakes, and the listener's class in it. `None` if they do not wait.
    pub(super) handshakes: Option<(HandshakeQueue, AdmissionClass)>,
    /// The live connections.
    pub(super) connections: TaskTracker,
    /// The accept loop, tracked apart so that `drained` cannot miss a connection it just accepted.
    pub(super) accepting: TaskTracker,
    pub(super) stop: CancellationToken,
    pub(super) drain: CancellationToken,
    /// The drain token of each cohort, a child of `drain`.
    pub(super) cohorts: Vec<parking_lot::Mutex<Arc<CancellationToken>>>,
    pub(super) is_rejecting: std::sync::atomic::AtomicBool,
    /// The current connection limit, initially the one in `options`.
    pub(super) connections_max: std::sync::atomic::AtomicUsize,
    /// The connections that the listener may have beyond `connections_max`.
    pub(super) shared_limit: Option<Membership>,
    /// Drops the handlers that did not finish in time.
    pub(super) abort: CancellationToken,
}

/// Counts a connection against the per-address limit, if there is one, until dropped.
#[derive(Default)]
pub(super) struct Admitted {
    _permit: Option<IpPermit>,
}

impl ListenerShared {
    pub(crate) fn has_tls(&self) -> bool {
        self.options.tls.is_some()
    }

    /// Counts and logs a connection that is closed before a protocol knows its client.
    pub(crate) fn reject(&self, peer: SocketAddr, reason: &'static str, why: impl fmt::Display) {
        self.reject_presenting(peer, reason, why, None);
    }

    /// Like [`Self::reject`], and also logs the claims of the client's rejected certificate.
    pub(super) fn reject_presenting(
        &self,
        peer: SocketAddr,
        reason: &'static str,
        why: impl fmt::Display,
        certificate: Option<&CertificateSummary>,
    ) {
        self.metrics.count_rejected(reason);

        let date = |ms: i64| {
            ASN1Time::from_timestamp(ms / 1000)
                .ok()
                .map(|time| time.to_string())
        };
        let listener = self.options.name;
        let port = self.port;
        // The client id is not known before the first request, but the field makes the log
        // rate-limit this line.
        tracing::warn!(
            target: LOG_TARGET,
            client_id = "",
            reason,
            listener,
            port,
            %peer,
            unverified_name = certificate.map(|claims| claims.name.as_str()),
            serial = certificate.map(|claims| claims.serial.as_str()),
            not_before = certificate.and_then(|claims| date(claims.not_before_ms)),
            not_after = certificate.and_then(|claims| date(claims.not_after_ms)),
            "rejected connection: {why}"
        );
    }

    pub(super) fn connections_max(&self) -> usize {
        let own = self
            .connections_max
            .load(std::sync::atomic::Ordering::Relaxed);
        let shared = self.shared_limit.as_ref().map_or(0, Membership::available);
        own.saturating_add(shared)
    }

    /// Returns whether there is room for another connection, if necessary after evicting one that
    /// has not logged in. Without eviction, silent connections could keep all clients out.
    pub(super) fn make_room(&self) -> bool {
        let excess = self.connections.len().checked_sub(self.connections_max());
        let evicts = || {
            self.pending
                .as_ref()
                .is_some_and(PendingQueue::evict_oldest)
        };
        excess.is_none_or(|excess| excess < EVICTED_MAX && evicts())
    }

    /// As [`ListenerShared::make_room`], for a limit that the listeners share.
    pub(super) fn make_room_among(&self, files: &FileLimit) -> bool {
        let evicts = || {
            self.pending
                .as_ref()
                .is_some_and(|pending| pending.evict_oldest_within(files))
        };
        files
            .excess()
            .is_none_or(|excess| excess < EVICTED_FILES_MAX && evicts())
    }

    /// Counts a connection against `max.connections.per.ip`. Returns `None` if the connection is
    /// rejected.
    pub(super) fn admit(&self, peer: SocketAddr) -> Option<Admitted> {
        let Some(limit) = &self.options.ip_limit else {
            return Some(Admitted::default());
        };
        let permit = limit.acquire(peer.ip());
        if permit.is_none() {
            self.reject(peer, "ip_limit", "max.connections.per.ip is reached");
        }
        permit.map(|permit| Admitted {
            _permit: Some(permit),
        })
    }
}
