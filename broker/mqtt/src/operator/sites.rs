//! The list of sites, and their gauge. Every node has the stored reports in memory, so any node
//! answers for the whole cluster.

use std::{sync::Arc, time::Duration};

use mainstem_admin_types::mqtt::{Site, SiteList, SiteReport, SiteState};
use mainstem_broker_core::{Caller, gauges::count};
use mainstem_broker_mapping::User;
use mainstem_env::{BoxFuture, Timeline, metric};

use super::MqttAdmin;
use crate::session::{
    records::site::SiteRecord, site_reports::SITES_MAX, store::owners::SessionsPartition,
};

/// The pause between two counts for the gauge.
const COUNT_PAUSE: Duration = Duration::from_secs(5);
/// The time for which a listing waits until this node has the newest reports.
const CATCH_UP_WAIT: Duration = Duration::from_secs(2);

/// A copy of a site's records, which can be decoded without the lock of the session table.
struct StoredSite {
    client_id: Arc<str>,
    user: Option<User>,
    report: Vec<u8>,
}

fn stored_sites(part: &SessionsPartition) -> Vec<StoredSite> {
    let known = part.known.lock();
    known
        .table
        .sites()
        .iter()
        .filter_map(|client_id| {
            let session = known.session(client_id)?;
            Some(StoredSite {
                client_id: client_id.clone(),
                user: session.user(),
                report: session.site_report()?.to_vec(),
            })
        })
        .collect()
}

// === impl StoredSite ===

impl StoredSite {
    /// Returns `None` if the record is corrupt.
    fn decode(self, time: &Timeline) -> Option<Site> {
        let record = SiteRecord::decode(&self.report)?;
        let age_ms = time.age_ms(record.received_ms).max(0);
        Some(Site {
            client_id: self.client_id.to_string(),
            user: self.user.map(|user| user.principal.name().to_owned()),
            state: record.condition.state(age_ms),
            reported_at_ms: record.received_ms,
            report_age_seconds: age_ms.unsigned_abs() / 1000,
            report: SiteReport {
                is_resending: false,
                bookmark: None,
                ..SiteReport::parse(record.json)?
            },
        })
    }
}

// === impl MqttAdmin ===

impl MqttAdmin {
    /// Lists the sites whose links report to this cluster, the worst first. Only a super user gets
    /// their error texts.
    pub fn sites<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, SiteList> {
        Box::pin(async move {
            let core = &self.0.core;
            let owners = &self.0.sessions.sessions.owners;
            let mut notes = Vec::new();

            let catching_up = Box::pin(owners.apply_all_committed());
            let caught_up = core.env.timeout(CATCH_UP_WAIT, catching_up).await;
            if !matches!(caught_up, Ok(Ok(()))) {
                let behind = "this node may lack the newest reports, because a partition of \
                              __mqtt_sessions is unavailable";
                notes.push(behind.to_owned());
            }

            let mut sites = Vec::new();
            for part in owners.parts() {
                sites.extend(self.sites_of(part).await);
            }
            sites.sort_unstable_by(|one, other| one.rank().cmp(&other.rank()));
            if sites.len() >= SITES_MAX {
                notes.push(format!(
                    "the limit of {SITES_MAX} sites is reached, so new sites are not listed; delete \
                     the sessions of those that are gone"
                ));
            }

            if !self.sight(caller).is_whole() {
                let mut had_texts = false;
                for site in &mut sites {
                    had_texts |= site.report.remove_texts();
                }
                if had_texts {
                    notes.push("only a super user sees the error texts of sites".to_owned());
                }
            }

            SiteList { sites, notes }
        })
    }

    /// Registers the gauge of sites, and starts the task that refreshes the gauge.
    pub(crate) fn start_counting_sites(&self) -> Result<(), prometheus::Error> {
        let core = &self.0.core;
        let gauge = metric!(core.registry, IntGaugeVec "mainstem_link_sites" ["state"],
            "Sites whose links report to this cluster, by state (silent, stuck, behind, degraded, \
             dormant or ok). Each site is counted by one node, so add up the nodes.")?;
        let gauges = SiteState::ALL.map(|state| gauge.with_label_values(&[state.name()]));

        let admin = self.clone();
        let refresh = async move {
            loop {
                for (gauge, sites) in gauges.iter().zip(admin.count_sites()) {
                    gauge.set(count(sites));
                }
                admin.0.core.env.sleep_until_tick(COUNT_PAUSE).await;
            }
        };

        let stop = core.stop.clone();
        core.spawn("mqtt site gauge", async move {
            stop.run_until_cancelled(refresh).await;
        });
        Ok(())
    }

    /// Counts the sites of the partitions that this node leads, in the order of [`SiteState::ALL`].
    fn count_sites(&self) -> [usize; SiteState::ALL.len()] {
        let core = &self.0.core;
        let sessions = &self.0.sessions.sessions;
        let time = core.env.timeline();
        let mut counts = [0; SiteState::ALL.len()];
        for part in sessions.owners.parts() {
            if !core
                .partitions
                .leads(sessions.store.partition_id(part.index))
            {
                continue;
            }

            let known = part.known.lock();
            let records = known.table.sites().iter().filter_map(|client_id| {
                SiteRecord::decode(known.session(client_id)?.site_report()?)
            });
            for record in records {
                let state = record.condition.state(time.age_ms(record.received_ms));
                counts[state as usize] += 1;
            }
        }
        counts
    }

    async fn sites_of(&self, part: &SessionsPartition) -> Vec<Site> {
        let stored = stored_sites(part);
        if !stored.is_empty() {
            // Decoding the reports of a large fleet in one go would hold up other tasks.
            tokio::task::yield_now().await;
        }

        let time = self.0.core.env.timeline();
        stored
            .into_iter()
            .filter_map(|site| site.decode(&time))
            .collect()
    }
}
