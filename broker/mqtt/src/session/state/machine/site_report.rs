//! The inputs for the reports of a client that is another cluster's link.

use bytes::Bytes;
use mainstem_broker_core::coordinator::KeyValue;

use super::SessionState;
use crate::session::records::Key;

impl SessionState {
    /// Keeps the encoded report of the connection with this `epoch` for the next write, in place of
    /// an earlier one. Only a persistent session keeps reports.
    pub(crate) fn note_site_report(&mut self, epoch: u32, value: Bytes) {
        if self.is_connected(epoch) && self.is_persistent() {
            self.unwritten_site_report = Some(Box::new(value));
        }
    }

    /// Returns the record of the unwritten report, which the caller must write.
    pub(crate) fn take_site_report(&mut self, client: &str) -> Option<KeyValue> {
        let value = self.unwritten_site_report.take()?;
        self.has_site_report = true;
        Some(KeyValue {
            key: Key::SiteReport { client }.encode(),
            value: Some(*value),
        })
    }
}
