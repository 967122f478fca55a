//! Writing a session's state to `__mqtt_sessions`.

use mainstem_broker_core::{
    coordinator::KeyValue,
    routing::{
        AccessTicket,
        wire::{Claim, Guard, GuardKind},
    },
};
use mainstem_metadata::FeatureLevel;

use super::{
    SessionEntry, State, append_error,
    records::{Key, OutboundRecord, SubscriptionRecord},
};
use crate::{PublishError, hub::Hub};

/// Bytes of keys and values that are appended at once when a session is deleted.
const DELETE_BYTES: usize = 256 << 10;

impl Hub {
    /// Builds records under the session's lock and takes their place in the log, so that the log's
    /// order is that of the changes. Refused if `epoch` is not the session's any more. No records,
    /// no ticket.
    pub(crate) async fn write(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        build: impl FnOnce(&mut State) -> Vec<KeyValue> + Send,
    ) -> Result<Option<AccessTicket>, PublishError> {
        let _order = entry.writes.lock().await;
        let (mut records, claim, is_online) = {
            let mut state = entry.state.lock();
            if state.epoch != epoch || state.gone {
                return Err(PublishError::Fenced);
            }
            let records = build(&mut state);
            state.durable |= !records.is_empty();
            (records, state.claim, state.online)
        };
        if records.is_empty() {
            return Ok(None);
        }
        if self.core.image().feature_level >= FeatureLevel::V2 {
            self.sessions
                .owners
                .pack(&entry.client_id, &mut records, is_online);
        }
        let guard = Guard {
            client: entry.client_id.clone(),
            claim,
            kind: GuardKind::Present,
        };
        let ticket = self.append_owned(guard, &records).await;
        ticket.map(Some).map_err(|error| append_error(&error))
    }

    /// As [`Hub::write`], and waits until it is durable.
    pub(crate) async fn write_durable(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        build: impl FnOnce(&mut State) -> Vec<KeyValue> + Send,
    ) -> Result<(), PublishError> {
        match self.write(entry, epoch, build).await? {
            Some(ticket) => ticket
                .await
                .map(|_| ())
                .map_err(|error| append_error(&error)),
            None => Ok(()),
        }
    }

    /// Positions and flights, durable when it returns.
    pub(crate) async fn write_outbound(
        &self,
        entry: &SessionEntry,
        epoch: u32,
    ) -> Result<(), PublishError> {
        let client = entry.client_id.clone();
        self.write_durable(entry, epoch, move |state| vec![outbound(&client, state)])
            .await
    }

    /// Enqueues tombstones for the records of a session, and returns the ticket of the last. The caller
    /// holds `control`. With `is_last` the session ends for good, and its claim with the last record.
    pub(super) async fn delete_records(
        &self,
        entry: &SessionEntry,
        keys: Vec<bytes::Bytes>,
        (claim, is_last): (Option<Claim>, bool),
    ) -> Option<AccessTicket> {
        let (mut records, mut bytes, mut ticket) = (Vec::new(), 0, None);
        let mut keys = keys.into_iter().peekable();
        while let Some(key) = keys.next() {
            bytes += key.len();
            records.push(KeyValue { key, value: None });
            if bytes < DELETE_BYTES && keys.peek().is_some() {
                continue;
            }
            bytes = 0;
            let guard = Guard {
                client: entry.client_id.clone(),
                claim,
                kind: match is_last && keys.peek().is_none() {
                    true => GuardKind::Last,
                    false => GuardKind::Present,
                },
            };
            let batch = std::mem::take(&mut records);
            let appended = self.append_owned(guard, &batch).await;
            if let Err(error) = &appended {
                tracing::warn!(%error, "failed to delete session records");
            }
            ticket = Some(appended.ok()?);
        }
        ticket
    }
}

/// The record of what is outbound.
pub(super) fn outbound(client: &str, state: &State) -> KeyValue {
    outbound_of(client, &state.outbound_record())
}

/// The same, of an outbound record that the caller has built.
pub(super) fn outbound_of(client: &str, record: &OutboundRecord) -> KeyValue {
    KeyValue {
        key: Key::Outbound { client }.encode(),
        value: Some(record.encode()),
    }
}

/// The record of the session itself.
pub(super) fn session(client: &str, state: &State) -> KeyValue {
    KeyValue {
        key: Key::Session { client }.encode(),
        value: Some(state.session_record().encode()),
    }
}

/// The record of a subscription that is there.
pub(super) fn subscription(client: &str, subscription: &super::Subscription) -> KeyValue {
    let record = SubscriptionRecord {
        options: subscription.options,
        starts: subscription.starts.to_vec(),
        in_progress: subscription.in_progress.clone(),
    };
    KeyValue {
        key: Key::Subscription {
            client,
            filter: &subscription.full,
        }
        .encode(),
        value: Some(record.encode()),
    }
}

/// All keys that a session may have records of, the session itself last: a crash in between leaves
/// a session that is deleted again, not parts without one.
pub(super) fn all_keys(client: &str, state: &State) -> Vec<bytes::Bytes> {
    let filters = state.subscriptions.keys();
    let mut keys = state.undeleted.clone();
    keys.extend(filters.map(|filter| Key::Subscription { client, filter }.encode()));
    let mut packet_ids: Vec<u16> = state.inbound.keys().copied().collect();
    packet_ids.sort_unstable();
    let intents = packet_ids.into_iter();
    keys.extend(intents.map(|packet_id| Key::Intent { client, packet_id }.encode()));
    keys.push(Key::Outbound { client }.encode());
    keys.push(Key::Session { client }.encode());
    keys
}
