//! Copies the losses in `mqtt.presence` to the incidents of the partition's leader. The list of lost
//! devices thereby survives a restart, and includes the devices of a failed node.

use super::{Reporter, ledger::own_reason};
use crate::{
    incidents::is_loss,
    mqtt_api::{ConnectionEnd, Presence},
};

impl Presence {
    /// Returns the disconnect that the record reports, or `None` for a `connected` record.
    pub(crate) fn connection_end(&self) -> Option<ConnectionEnd> {
        Some(ConnectionEnd {
            at_ms: self.ts,
            node: self.node,
            reason: own_reason(self.reason.as_deref()?).to_owned(),
            host: Some(self.ipaddress),
        })
    }
}

impl Reporter {
    /// Applies a record of `mqtt.presence` to this node's table of losses.
    pub(super) fn track_loss(&self, client_id: &str, value: &[u8]) {
        let incidents = &self.sessions.incidents;
        // Most records are connects of clients that were not lost, and need not be parsed.
        if Presence::is_connected(value) && incidents.loss(client_id).is_none() {
            return;
        }
        let Some(record) = Presence::from_json(value) else {
            return;
        };
        match record.connection_end().filter(|end| is_loss(&end.reason)) {
            Some(loss) => incidents.note_loss(client_id.into(), loss),
            None => incidents.forget_loss(client_id, record.ts),
        }
    }
}
