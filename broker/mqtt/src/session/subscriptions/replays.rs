//! The admission of a session's `$replay` subscriptions. The inbox holds the streams of the
//! replays.

use std::sync::Arc;

use mainstem_broker_mapping::replay::{ReplayStart, Since};

use super::subscribe::QUOTA_EXCEEDED;
use crate::session::{
    inbox::ReplaySlot,
    state::{SessionEntry, subscription::Subscription},
    store::Sessions,
};

/// Checks a `$replay` subscription from the time `since` against the limits, and returns its start,
/// with a slot in the node's limit if the replay is new. A subscription that replaces `former`
/// keeps the former position. Both values are `None` for other subscriptions. The error is the
/// SUBACK reason code.
pub(crate) fn admit(
    sessions: &Sessions,
    entry: &SessionEntry,
    since: Option<Since>,
    former: Option<&Subscription>,
) -> Result<(Option<Arc<ReplayStart>>, Option<ReplaySlot>), u8> {
    let (Some(since), None) = (since, former) else {
        return Ok((former.and_then(|former| former.replay.clone()), None));
    };

    let replays = entry.state.lock().inbox().replay_filters().len();
    if replays >= sessions.core.config.mqtt.replays_per_client_max {
        return Err(QUOTA_EXCEEDED);
    }
    let slot = sessions.replays.admit().ok_or(QUOTA_EXCEEDED)?;
    let start = ReplayStart {
        number: sessions.next_number(),
        from_ms: since.resolve(sessions.core.env.wall_ms()),
    };
    Ok((Some(Arc::new(start)), Some(slot)))
}
