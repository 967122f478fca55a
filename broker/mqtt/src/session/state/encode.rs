//! The records of `__mqtt_sessions` that describe a session's state.

use mainstem_broker_core::coordinator::KeyValue;

use super::{SessionState, subscription::Subscription};
use crate::session::records::{Key, OutboundRecord, SubscriptionRecord};

/// Builds the record of `__mqtt_sessions` that holds a session's delivery state: the log positions
/// and the messages in flight.
pub(crate) fn outbound(client: &str, state: &mut SessionState) -> KeyValue {
    let record = state.outbound_record();
    outbound_of(client, state, &record)
}

/// Checks and encodes a session's delivery state, which the caller has built, as a record of
/// `__mqtt_sessions`.
pub(crate) fn outbound_of(
    client: &str,
    state: &mut SessionState,
    record: &OutboundRecord,
) -> KeyValue {
    state.check_outbound(record);
    KeyValue {
        key: Key::Outbound { client }.encode(),
        value: Some(record.encode()),
    }
}

/// Builds a session's main record for `__mqtt_sessions`, with the id, expiry, will and user.
pub(crate) fn session(client: &str, state: &SessionState) -> KeyValue {
    KeyValue {
        key: Key::Session { client }.encode(),
        value: Some(state.session_record().encode()),
    }
}

/// Builds the record of `__mqtt_sessions` that stores one subscription of a client.
pub(crate) fn subscription(client: &str, subscription: &Subscription) -> KeyValue {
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
