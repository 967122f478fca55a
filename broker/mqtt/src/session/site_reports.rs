//! Stores the reports that other clusters' links send about themselves.
//!
//! A report is a record of its sender's session. So a client can report only as itself, every node
//! has every report, and a report is deleted with its session.
//!
//! A sync for each report would keep an idle cluster's disks busy, and a client could send any number
//! of them. So a session keeps only its newest report, and the reports of one partition of
//! `__mqtt_sessions` are written together every [`WRITE_INTERVAL`]. A connection that ends before
//! then has its report written with the offline session. A failed write is not retried, because the
//! link reports again.
//!
//! Each node checks the limit of sites against its own copy, so reports that arrive at several
//! nodes at once can exceed it a little.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    state::{SessionEntry, SessionState},
    store::{owners::SessionsPartition, writer::SessionWriter},
};

/// The number of sites in the cluster from which a node rejects the reports of further ones.
pub(crate) const SITES_MAX: usize = 10_000;
/// The time for which reports are gathered before they are written.
const WRITE_INTERVAL: Duration = Duration::from_secs(2);

/// Accepts the reports of this node's clients, and writes them.
pub(crate) struct SiteReports {
    writer: Arc<SessionWriter>,
    /// One queue for each partition of `__mqtt_sessions`, so that a partition that is down delays
    /// only its own sites.
    queues: Vec<ReportQueue>,
    /// The client ids of the admitted sites whose first report may not be applied yet.
    new_sites: Mutex<BTreeSet<Arc<str>>>,
}

/// The sessions with an unwritten report, by session number.
#[derive(Default)]
struct ReportQueue {
    entries: Mutex<BTreeMap<u64, Arc<SessionEntry>>>,
    filled: Notify,
}

impl SiteReports {
    /// Starts the tasks that write the reports.
    pub(crate) fn start(writer: &Arc<SessionWriter>) -> Arc<Self> {
        let partitions = writer.sessions.owners.parts().len();
        let reports = Arc::new(Self {
            writer: writer.clone(),
            queues: (0..partitions).map(|_| ReportQueue::default()).collect(),
            new_sites: Mutex::default(),
        });

        for index in 0..partitions {
            let reports = reports.clone();
            writer.core.spawn("mqtt site reports", async move {
                let stop = &reports.writer.core.stop;
                stop.run_until_cancelled(reports.write_forever(index)).await;
            });
        }
        reports
    }

    /// Whether `client` is a site already, or there is room for another site.
    pub(super) fn admit(&self, client: &Arc<str>) -> bool {
        let owners = &self.writer.sessions.owners;
        if owners.is_site(client) {
            return true;
        }

        let mut new_sites = self.new_sites.lock();
        if owners.site_count() + new_sites.len() >= SITES_MAX {
            // A site that is applied before its round has ended must not count twice.
            new_sites.retain(|new| !owners.is_site(new));
        }
        if owners.site_count() + new_sites.len() < SITES_MAX {
            new_sites.insert(client.clone());
        }
        new_sites.contains(client)
    }

    /// Has the report of `entry` written in the next round.
    pub(super) fn enqueue(&self, entry: &Arc<SessionEntry>) {
        let part = self.writer.sessions.owners.part_of(&entry.client_id);
        let queue = &self.queues[part.index.0.unsigned_abs() as usize];
        queue.entries.lock().insert(entry.number, entry.clone());
        queue.filled.notify_one();
    }

    async fn write_forever(&self, index: usize) {
        let queue = &self.queues[index];
        let part = &self.writer.sessions.owners.parts()[index];
        loop {
            queue.filled.notified().await;
            self.writer.core.env.sleep_until_tick(WRITE_INTERVAL).await;

            let entries = std::mem::take(&mut *queue.entries.lock());
            Box::pin(self.write(part, &entries)).await;

            let mut new_sites = self.new_sites.lock();
            for entry in entries.values() {
                new_sites.remove(&entry.client_id);
            }
        }
    }

    /// Writes the reports of `entries`, and waits until this node has applied them.
    async fn write(&self, part: &SessionsPartition, entries: &BTreeMap<u64, Arc<SessionEntry>>) {
        let mut tickets = Vec::new();
        for entry in entries.values() {
            let epoch = entry.state.lock().epoch();
            let record =
                |state: &mut SessionState| Vec::from_iter(state.take_site_report(&entry.client_id));
            match self.writer.write(entry, epoch, record).await {
                Ok(ticket) => tickets.extend(ticket),
                Err(error) => tracing::debug!(%error, "failed to enqueue site report"),
            }
        }

        let mut end = None;
        for ticket in tickets {
            match ticket.await {
                Ok(appended) => end = end.max(Some(appended.last_offset.next())),
                Err(error) => tracing::debug!(%error, "failed to store site report"),
            }
        }
        if let Some(end) = end {
            part.applied(end).await;
        }
    }
}
