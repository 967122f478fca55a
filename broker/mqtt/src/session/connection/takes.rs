//! A session's side of taking QoS 2 messages from shared subscriptions (`share/takes.rs`).

use std::sync::Arc;

use mainstem_broker_mqtt_base::PublishError;

use super::Connections;
use crate::{
    session::{records::Take, state::SessionEntry},
    share::member::Member,
    types::ConnectError,
};

// === impl Connections ===

impl Connections {
    /// Asks the shared subscriptions to give the QoS 2 messages of `takes` to this session alone,
    /// for the connection with `epoch`. Returns the packet ids of the messages that a group has
    /// taken back, which are no longer in flight.
    pub(crate) async fn take_from_groups(
        &self,
        entry: &Arc<SessionEntry>,
        epoch: u32,
        takes: Vec<(Arc<Member>, Arc<Take>)>,
        is_persistent: bool,
    ) -> Result<Vec<u16>, PublishError> {
        let mut withdrawn = Vec::new();
        for (member, take) in takes {
            // This write also stores the answer to the previous take, whose token this take may
            // replace.
            if is_persistent {
                self.writer.write_outbound(entry, epoch).await?;
            }
            // If the connection was detached during the write, other members get the messages.
            let records = entry.state.lock().commit_take(epoch, &take)?;
            let members = &self.members;
            let taking = members.take(&take, &entry.client_id, &member, records);
            let unavailable =
                || PublishError::Transient("the share group has no coordinator".into());
            let is_taken = taking.await.ok_or_else(unavailable)?;
            // If the connection was detached meanwhile, the next one asks for the outcome itself.
            let mut state = entry.state.lock();
            let packet_ids = state.end_take(epoch, &take, is_taken)?;
            if !is_taken {
                self.metrics.inflight.sub(packet_ids.len() as i64);
                withdrawn.extend(packet_ids);
            }
        }
        self.sessions.mark_dirty(entry);
        Ok(withdrawn)
    }

    /// Asks the shared subscriptions whether the QoS 2 messages that an earlier connection had
    /// requested were given to this session, and settles those messages in flight. Fails if a group
    /// has no coordinator.
    pub(crate) async fn resolve_takes(
        self: &Arc<Self>,
        entry: &SessionEntry,
    ) -> Result<(), ConnectError> {
        loop {
            let Some(take) = entry
                .state
                .lock()
                .inbox()
                .get()
                .and_then(|inbox| inbox.open_take())
            else {
                return Ok(());
            };
            let resolving = self.members.resolve(&take, &entry.client_id);
            let is_taken = Box::pin(resolving).await.ok_or(ConnectError::Unavailable)?;
            entry.state.lock().resolve_take(&take, is_taken);
        }
    }
}
