//! Subscribes a session that is imported without a connection. The filters pass the checks of a
//! SUBSCRIBE, but enter no trie and follow no partition.

use std::sync::Arc;

use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::{PublishError, SubscribeFilter};

use super::{Subscriptions, starts::KnownStarts};
use crate::session::state::{SessionEntry, SessionState, encode};

/// The SUBACK reason code for a filter that needs a connection (MQTT 5.0 section 3.9.3).
const IMPLEMENTATION_SPECIFIC_ERROR: u8 = 0x83;

/// Whether a subscription to `filter` can be made without a connection.
pub(crate) fn is_importable(filter: &str) -> bool {
    !filter.starts_with('$')
}

impl Subscriptions {
    /// Adds `filters` to an offline session that no table lists, and durably writes all records of
    /// the session. Returns the granted QoS or the reason code for each filter.
    pub(crate) async fn store_imported(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        filters: &[SubscribeFilter],
    ) -> Result<Vec<Result<QoS, u8>>, PublishError> {
        let answers = self.add_imported(entry, filters).await;

        let client = &entry.client_id;
        let (epoch, records) = {
            let state = &mut *entry.state.lock();
            // The gauge counts only the subscriptions of online sessions.
            let count = state.subscriptions().len();
            self.metrics.subscriptions.sub(count as i64);
            state.park_at_starts();

            let positions = state.inbox().positions();
            let mut records = vec![encode::session(client, state)];
            for subscription in state.subscriptions().values() {
                let retired = subscription.without_passed_starts(&positions);
                let stored = retired.as_ref().unwrap_or(subscription);
                records.push(encode::subscription(client, stored));
            }
            (state.epoch(), records)
        };

        let answers = answers?;
        let last = |state: &mut SessionState| Some(encode::outbound(client, state));
        self.write_in_batches(entry, epoch, records.into_iter(), last)
            .await?;
        Ok(answers)
    }

    async fn add_imported(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        filters: &[SubscribeFilter],
    ) -> Result<Vec<Result<QoS, u8>>, PublishError> {
        let image = self.core.image();
        let rights = self
            .rules
            .as_ref()
            .map(|rules| entry.state.lock().rights(rules).rights().clone());
        let mut starts = KnownStarts::new();
        let mut answers = Vec::with_capacity(filters.len());
        for asked in filters {
            if !is_importable(&asked.filter) {
                answers.push(Err(IMPLEMENTATION_SPECIFIC_ERROR));
                continue;
            }
            let added = self.add_subscription(entry, &image, rights.as_deref(), asked, &mut starts);
            answers.push(added.await?.map(|_| asked.qos));
        }
        Ok(answers)
    }
}
