//! Reports of the client certificates that handshakes have rejected.
//!
//! Neither provider returns a certificate that it has rejected. Both verify certificates while the
//! handshake is polled, so their verifiers leave the certificate in a task-local value. Anyone can
//! put any name into such a certificate, so the reports have a bounded list of their own, and
//! decide nothing.

use std::{cell::Cell, collections::VecDeque, net::IpAddr};

use serde::{Deserialize, Serialize};
use tokio::task::futures::TaskLocalFuture;

use super::CertificateSummary;

/// The largest certificate that is reported. Real certificates have 1 or 2 KiB.
const CERTIFICATE_BYTES_MAX: usize = 16 << 10;
/// The number of reports that are kept.
const REPORTS_MAX: usize = 1000;
/// The number of reports from which an address can push out only its own reports.
const REPORTS_OF_HOST: usize = 100;

tokio::task_local! {
    static REJECTED: Cell<Option<Vec<u8>>>;
}

/// A rejected client certificate, with a count of repeats.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RejectedCertificate {
    /// The certificate's claims, which nothing has verified.
    pub unverified: CertificateSummary,
    /// A label, such as `expired`.
    pub reason: String,
    /// The client's address.
    pub host: IpAddr,
    /// The time of the last repeat, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    pub count: u64,
}

/// The last reports, newest first.
#[derive(Default)]
pub(super) struct RecentRejections(VecDeque<RejectedCertificate>);

/// Wraps a handshake, so that `take_value` gives the certificate that the handshake has rejected.
pub(crate) fn watch_rejection<F: Future>(
    handshake: F,
) -> TaskLocalFuture<Cell<Option<Vec<u8>>>, F> {
    REJECTED.scope(Cell::new(None), handshake)
}

/// Notes the client's own certificate as rejected by the handshake that is being polled.
pub(super) fn note(der: &[u8]) {
    if der.len() <= CERTIFICATE_BYTES_MAX {
        // Outside `watch_rejection`, nobody wants the certificate.
        let _ = REJECTED.try_with(|rejected| rejected.set(Some(der.to_vec())));
    }
}

// === impl RecentRejections ===

impl RecentRejections {
    pub(super) fn add(&mut self, mut new: RejectedCertificate) {
        let reports = &mut self.0;
        let is_of_host = |old: &RejectedCertificate| old.host == new.host;
        let repeated = reports.iter().position(|old| {
            is_of_host(old) && old.unverified == new.unverified && old.reason == new.reason
        });
        if let Some(old) = repeated.and_then(|at| reports.remove(at)) {
            new.count += old.count;
        } else if reports.len() >= REPORTS_MAX {
            let of_host = reports.iter().filter(|old| is_of_host(old)).count();
            let evicted = match reports.iter().rposition(is_of_host) {
                Some(oldest_of_host) if of_host >= REPORTS_OF_HOST => oldest_of_host,
                _ => REPORTS_MAX - 1,
            };
            reports.remove(evicted);
        }

        reports.push_front(new);
    }

    pub(super) fn list(&self) -> Vec<RejectedCertificate> {
        self.0.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(host: u8, serial: usize) -> RejectedCertificate {
        RejectedCertificate {
            unverified: CertificateSummary {
                not_after_ms: 0,
                not_before_ms: 0,
                name: "pump".to_owned(),
                serial: serial.to_string(),
            },
            reason: "expired".to_owned(),
            host: [10, 0, 0, host].into(),
            time_ms: 0,
            count: 1,
        }
    }

    #[test]
    fn repeats_are_folded_and_a_flood_pushes_out_only_its_own_reports() {
        let mut recent = RecentRejections::default();
        recent.add(report(1, 0));
        recent.add(report(1, 0));
        for serial in 0..2 * REPORTS_MAX {
            recent.add(report(2, serial));
        }
        let listed = recent.list();
        assert_eq!(listed.len(), REPORTS_MAX);
        let oldest = &listed[REPORTS_MAX - 1];
        assert_eq!((oldest.host, oldest.count), (report(1, 0).host, 2));
        recent.add(report(3, 0));
        let listed = recent.list();
        assert_eq!(listed.len(), REPORTS_MAX);
        assert_eq!(listed[0].host, report(3, 0).host);
    }
}
