//! Applies the [`Rules`] to each delivery of a session (I-MQTT-6).

use std::ops::Bound::{Included, Unbounded};

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{replay::REPLAY_LEVEL, topic};

use super::{machine::SubscriptionMap, subscription::Subscription};
use crate::{
    rules::{Offer, Rules, SessionRights},
    session::inbox::{
        Returned,
        delivery::{Delivery, Origin},
    },
};

/// Whether a session gets a message only because a replay reaches back before its SUBSCRIBE.
fn is_history(subscriptions: &SubscriptionMap, delivery: &Delivery) -> bool {
    let token = &delivery.token;
    let is_live = |one: &Subscription| one.covers(token.partition, token.offset);
    let mut replays = subscriptions
        .range::<str, _>((Included(REPLAY_LEVEL), Unbounded))
        .take_while(|(filter, _)| filter.starts_with(REPLAY_LEVEL))
        .map(|(_, one)| one);

    if let Some(number) = token.replay() {
        return !replays.any(|one| one.replay_number() == Some(number) && is_live(one));
    }

    // A message that is resent does not remember its subscription.
    let matches = |one: &Subscription| topic::matches(&one.filter, &delivery.message.topic);
    let needs_no_history = |one: &Subscription| one.group.is_some() || is_live(one);
    replays.any(|one| matches(one))
        && !subscriptions
            .values()
            .any(|one| matches(one) && needs_no_history(one))
}

// === impl SessionRights ===

impl SessionRights {
    pub(super) fn offer(
        &mut self,
        rules: &Rules,
        subscriptions: &SubscriptionMap,
        delivery: &Delivery,
    ) -> Offer {
        let token = &delivery.token;
        let message = &*delivery.message;
        let id = token.partition.topic;

        let may_be_history = match &token.origin {
            Origin::Shared(group) if !self.is_granted() && !group.admits(self.rights()) => {
                return Offer::NotMember;
            }
            Origin::Shared(_) | Origin::Retained(_) => false,
            Origin::OwnFollower => delivery.duplicate,
            Origin::Replay(_) => true,
        };

        if may_be_history
            && !self.may_replay(rules, message, id)
            && is_history(subscriptions, delivery)
        {
            return Offer::Denied;
        }

        if self.may_deliver(rules, message, id, delivery.qos) {
            Offer::Allowed
        } else {
            Offer::Denied
        }
    }
}

// === impl Rules ===

impl Rules {
    /// Counts and traces the deliveries that have failed the read check. Returns the records of
    /// shared subscriptions among them, which the caller gives back after releasing the lock.
    pub(crate) fn report_denied(&self, caller: &Caller, denied: Vec<Delivery>) -> Returned {
        let mut returned = Returned::new();
        self.count_skipped(denied.len());
        for Delivery { token, message, .. } in denied {
            self.trace_message(caller, &message);
            if let Origin::Shared(group) = token.origin {
                returned.push((group, token.partition, token.offset));
            }
        }
        returned
    }
}
