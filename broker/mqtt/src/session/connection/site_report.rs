//! Checks the report that a link sends about itself, and passes it on to be stored.

use mainstem_admin_types::mqtt::{SITE_REPORT_BYTES_MAX, SiteReport};
use mainstem_broker_mqtt_base::Rejection;

use super::handle::Session;
use crate::session::records::site::SiteRecord;

impl Session {
    /// Takes the payload of a link's report.
    ///
    /// # Errors
    /// The report is too large or malformed, or the cluster has too many sites for another.
    pub fn report_site(&self, json: &[u8]) -> Result<(), Rejection> {
        if self.client_id().len() + json.len() > SITE_REPORT_BYTES_MAX {
            return Err(Rejection::TooLarge);
        }
        let report = SiteReport::parse(json).ok_or(Rejection::PayloadFormat)?;

        let reports = &self.connections.site_reports;
        if !reports.admit(&self.entry.client_id) {
            return Err(Rejection::Quota);
        }

        let record = SiteRecord {
            received_ms: self.connections.core.env.wall_ms(),
            condition: report.condition(),
            json,
        };
        let value = record.encode();
        self.entry.state.lock().note_site_report(self.epoch, value);
        reports.enqueue(&self.entry);
        Ok(())
    }

    /// Returns the bookmark of the site's last stored report, by which its link finds what a restore of
    /// this cluster has lost.
    pub fn site_bookmark(&self) -> Option<String> {
        let client = self.client_id();
        let known = self
            .connections
            .sessions
            .owners
            .part_of(client)
            .known
            .lock();
        let stored = known.session(client)?.site_report()?.to_vec();
        drop(known);

        SiteReport::parse(SiteRecord::decode(&stored)?.json)?.bookmark
    }
}
