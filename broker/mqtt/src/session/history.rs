//! A session's `$replay` subscriptions: their admission, their feeds and their restoration. What
//! waits for them is in [`super::inbox`].

use std::sync::Arc;

use mainstem_broker_mapping::{
    replay::{self, ReplayStart, Since},
    topic::ParsedFilter,
};
use mainstem_metadata::{FeatureLevel, Image, Topic};
use mainstem_record::Offset;

use super::{
    SessionEntry, State, Subscription,
    inbox::{Feed, Mode},
    records::ReplayRecord,
    subscribe::QUOTA_EXCEEDED,
};
use crate::{
    delivery::{ReplaySlot, partitions_of},
    hub::Hub,
};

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
    let slot = hub.delivery.replays.admit().ok_or(QUOTA_EXCEEDED)?;
    let start = ReplayStart {
        number: hub.next_number(),
        from_ms: since.resolve(hub.core.env.wall_ms()),
    };
    Ok((Some(Arc::new(start)), Some(slot)))
}

/// Makes the session's replays follow a readable topic, if they want it and do not follow it yet.
pub(super) fn add_feeds(hub: &Arc<Hub>, entry: &SessionEntry, image: &Image, topic: &Topic) {
    let mut missing = Vec::new();
    {
        let state = entry.state.lock();
        let filters = state.inbox.replay_filters();
        let subscriptions = filters.filter_map(|filter| state.subscriptions.get(filter));
        let wanting = subscriptions.filter(|replay| hub.wants(image, replay, topic));
        for number in wanting.filter_map(|replay| replay.replay_number()) {
            let partitions = partitions_of(topic);
            let new = partitions.filter(|id| !state.inbox.has_replay_feed(number, *id));
            missing.extend(new.map(|partition| (number, partition)));
        }
    }
    for (number, partition) in missing {
        // If it is not open yet, this is called again when it is.
        let (Ok(reader), Ok((position, interest))) =
            (hub.core.reader(partition), hub.follow(topic, partition))
        else {
            let mut state = entry.state.lock();
            if state.online {
                state.inbox.await_replay_feed(number, partition);
            }
            continue;
        };
        let ends = reader.ends();
        let feed = |left: Option<Offset>| Feed {
            mode: Mode::Behind(left.map_or(ends.log_start, |left| hub.left_off(left, &ends))),
            position,
            online_from: Offset::ZERO,
            _interest: Some(interest),
        };
        let mut state = entry.state.lock();
        if state.online {
            state.inbox.add_replay_feed(number, partition, feed);
            entry.notify.notify_one();
        }
    }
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
        let replay = (subscription.full.clone(), start);
        state.inbox.add_replay(replay, &record.positions, None);
    }
}
