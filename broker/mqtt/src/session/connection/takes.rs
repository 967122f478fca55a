//! A session's side of taking QoS 2 messages from share groups (`share/takes.rs`).

use std::sync::Arc;

use mainstem_broker_mqtt_base::PublishError;

use super::{Connections, handle::Session};
use crate::{
    session::{records::Take, state::SessionEntry},
    share::member::Member,
};

// === impl Session ===

impl Session {
    /// Makes the flights of `takes` this session's alone. Returns the packet ids of those that their groups
    /// have taken back, which are not in flight any more.
    pub(crate) async fn take_from_groups(
        &self,
        takes: Vec<(Arc<Member>, Arc<Take>)>,
        is_persistent: bool,
    ) -> Result<Vec<u16>, PublishError> {
        let (connections, entry) = (&self.connections, &self.entry);
        let mut withdrawn = Vec::new();
        for (member, take) in takes {
            // It also stores the answer to the take before, whose token this one may replace.
            if is_persistent {
                connections.writer.write_outbound(entry, self.epoch).await?;
            }
            let records = match &mut *entry.state.lock() {
                // The connection was detached during the write, and other members get them.
                state if state.epoch != self.epoch || !state.online => {
                    return Err(PublishError::Fenced);
                }
                state => state.inbox.commit_to(&take),
            };
            let members = &connections.members;
            let taking = members.take((&take, &entry.client_id), (&member, records));
            let unavailable =
                || PublishError::Transient("the share group has no coordinator".into());
            let is_taken = taking.await.ok_or_else(unavailable)?;
            let mut state = entry.state.lock();
            // The next connection asks for itself.
            if state.epoch != self.epoch || !state.online {
                return Err(PublishError::Fenced);
            }
            let packet_ids = state.inbox.end_take(&take);
            if !is_taken {
                for packet_id in &packet_ids {
                    state.inbox.drop_flight(*packet_id);
                }
                connections.metrics.inflight.sub(packet_ids.len() as i64);
                withdrawn.extend(packet_ids);
            }
        }
        connections.sessions.mark_dirty(entry);
        Ok(withdrawn)
    }
}

// === impl Connections ===

impl Connections {
    /// Gets the answers that an earlier connection has missed. `None` if a group has no coordinator.
    pub(crate) async fn resolve_takes(self: &Arc<Self>, entry: &SessionEntry) -> Option<()> {
        loop {
            let Some(take) = entry
                .state
                .lock()
                .inbox
                .used()
                .and_then(|it| it.open_take())
            else {
                return Some(());
            };
            let resolving = self.members.resolve((&take, &entry.client_id));
            let is_taken = Box::pin(resolving).await?;
            let inbox = &mut entry.state.lock().inbox;
            for packet_id in inbox.end_take(&take) {
                if !is_taken {
                    // A group that was removed says no to any take. PUBREL frees the packet id at the
                    // client, whether the message came or not.
                    inbox.received(packet_id);
                }
            }
        }
    }
}
