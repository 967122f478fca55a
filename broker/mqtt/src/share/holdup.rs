//! Keeps the members' adaptive windows from costing a shared subscription any QoS 0 message.
//!
//! A member is *narrowed* while its window makes it take fewer records than the largest window
//! would. The rest waits in the log, where the limits on lag apply, and so do the records behind it
//! for other members. The coordinator therefore keeps a [`Holdup`], as a session does. Before a
//! limit skips a message, the coordinator has the narrowed members lift their windows. It also
//! tells each member for how long the messages were held up, because the member checks their age.

use std::iter;

use mainstem_broker_mapping::{Message, QoS};
use mainstem_env::Timeline;

use super::{
    group::{Group, GroupState},
    protocol::Event,
};
use crate::session::inbox::Holdup;

/// Whether a message beyond `mqtt.max.subscriber.lag` is delivered, because windows are to blame
/// for the lag. Lifts them if they are not lifted yet.
pub(super) fn spares_lagging(holdup: &mut Holdup) -> bool {
    holdup.lift();
    holdup.suspends_limits()
}

impl Group {
    /// Brings the group's holdup up to the present. While it is lifted, each narrowed member that
    /// runs out of credit is told to lift its window.
    pub(super) fn review_holdup(&self, state: &mut GroupState) {
        let is_caught_up = state.follower.is_caught_up();
        let is_held = !is_caught_up && state.members.narrowed_without_room().next().is_some();
        if !is_held && state.holdup.is_clear() {
            return;
        }

        // The coordinator cannot see when the lifted windows are full, so they get all their time.
        let now = self.deliverer.core.env.now();
        state.holdup.review(false, is_caught_up, now);
        if !is_held {
            return;
        }

        state.holdup.hold(now);
        if state.holdup.is_lifted() {
            for member in state.members.narrowed_without_room() {
                member.is_narrowed = false;
                member.send(Event::Lift);
            }
        }
    }

    /// Returns the part of a message's age that does not count towards `mqtt.qos0.lag.max.ms`.
    /// Lifts the windows if only that part saves the message.
    pub(super) fn excused_delay_ms(
        &self,
        holdup: &mut Holdup,
        message: &Message,
        time: &Timeline,
    ) -> i64 {
        // With `mqtt.qos0.backlog.messages`, no message of a group is skipped for its age.
        let config = &self.deliverer.core.config.mqtt;
        let limit_ms = config.qos0_lag_ms_max;
        let has_limit = limit_ms > 0 && config.qos0_backlog_messages == 0;
        if !has_limit || message.qos != QoS::AtMostOnce {
            return 0;
        }

        let age_ms = time.age_ms(message.timestamp_ms);
        let delay_ms = holdup.extend_age_limit(limit_ms, iter::once(age_ms)) - limit_ms;
        delay_ms.min(age_ms)
    }
}
