//! A session's `$replay` subscriptions: their admission and their restoration. What
//! waits for them is in [`super::inbox`].

use std::sync::Arc;

use mainstem_broker_mapping::{
    replay::{self, ReplayStart, Since},
    topic::ParsedFilter,
};
use mainstem_metadata::FeatureLevel;

use super::{
    SessionEntry, State, Subscription, inbox::ReplaySlot, records::ReplayRecord,
    subscribe::QUOTA_EXCEEDED,
};
use crate::hub::Hub;

/// The SUBACK reason code for a valid filter that the server does not accept.
const IMPLEMENTATION_SPECIFIC_ERROR: u8 = 0x83;

/// The start of a subscription with a FROM of `since`, and a slot if it is a new replay; or the
/// SUBACK reason code why it is rejected. One that replaces `former` goes on where that is.
pub(super) fn admit(
    hub: &Hub,
    entry: &SessionEntry,
    since: Option<Since>,
    former: Option<&Subscription>,
) -> Result<(Option<Arc<ReplayStart>>, Option<ReplaySlot>), u8> {
    let (Some(since), None) = (since, former) else {
        return Ok((former.and_then(|former| former.replay.clone()), None));
    };
    // A node of the first release would take it for a plain filter, and drop its positions.
    if hub.core.image().feature_level < FeatureLevel::V2 {
        return Err(IMPLEMENTATION_SPECIFIC_ERROR);
    }
    let replays = entry.state.lock().inbox.replay_filters().len();
    if replays >= hub.core.config.mqtt.replays_per_client_max {
        return Err(QUOTA_EXCEEDED);
    }
    let slot = hub.sessions.replays.admit().ok_or(QUOTA_EXCEEDED)?;
    let start = ReplayStart {
        number: hub.next_number(),
        from_ms: since.resolve(hub.core.env.wall_ms()),
    };
    Ok((Some(Arc::new(start)), Some(slot)))
}

/// Turns the restored subscriptions that `records` name into replays. One without a record stays a
/// plain filter that matches nothing: the first release accepted those.
pub(super) fn restore(hub: &Hub, state: &mut State, records: &[ReplayRecord]) {
    for record in records {
        let parsed = replay::parse_subscription(&record.filter);
        let (Some(subscription), Some((Some(_), ParsedFilter::Plain(filter)))) =
            (state.subscriptions.get_mut(record.filter.as_str()), parsed)
        else {
            continue;
        };
        let start = Arc::new(ReplayStart {
            number: hub.next_number(),
            from_ms: record.from_ms,
        });
        *subscription = Arc::new(Subscription {
            filter: Arc::from(filter),
            replay: Some(start.clone()),
            ..Subscription::clone(subscription)
        });
        let full = subscription.full.clone();
        state.inbox.add_replay(full, start, &record.positions, None);
    }
}
