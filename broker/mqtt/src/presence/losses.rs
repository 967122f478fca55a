//! Copies the losses in `mqtt.presence` to the incidents of the partition's leader. The list of lost
//! devices thereby survives a restart, and includes the devices of a failed node.

use mainstem_admin_types::mqtt::{ConnectionEnd, Presence};
use mainstem_broker_security::BanTarget;

use super::{Reporter, ledger::own_reason};
use crate::incidents::{UserKey, is_loss};

/// Returns the disconnect that the record reports, or `None` for a `connected` record.
fn connection_end(record: &Presence) -> Option<ConnectionEnd> {
    Some(ConnectionEnd {
        at_ms: record.ts,
        node: record.node,
        reason: own_reason(record.reason.as_deref()?).to_owned(),
        host: Some(record.ipaddress),
    })
}

impl Reporter {
    /// Returns the disconnect in a record, unless it is the loss of a user that is banned for good. The record outlives
    /// the user's retirement, and must not make the device lost again.
    pub(crate) fn end_unless_retired(&self, record: &Presence) -> Option<ConnectionEnd> {
        let user = record.username.clone().map(BanTarget::User);
        let image = self.core.image();
        let is_retired = user.is_some_and(|user| image.security.bans.get(&user) == Some(&None));
        connection_end(record).filter(|end| !is_retired || !is_loss(&end.reason))
    }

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
        incidents.note_presence(record.ts);

        let user = UserKey::of(record.username.as_deref());
        match self
            .end_unless_retired(&record)
            .filter(|end| is_loss(&end.reason))
        {
            Some(loss) => incidents.note_loss(client_id.into(), user, loss),
            None => incidents.forget_loss(client_id, record.ts),
        }
    }
}
