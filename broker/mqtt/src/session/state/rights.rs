//! Applies the [`Rules`] to each delivery of a session (I-MQTT-6).

use mainstem_broker_mapping::QoS;

use super::SessionState;
use crate::{
    rules::{Offer, Rules, SessionRights},
    session::inbox::{
        Returned,
        delivery::{Delivery, Origin},
    },
};

fn offer(rules: &Rules, rights: &mut SessionRights, delivery: &Delivery) -> Offer {
    let token = &delivery.token;
    if let Origin::Shared(group) = &token.origin
        && !rights.is_granted()
        && !group.admits(rights.rights())
    {
        return Offer::NotMember;
    }
    if rights.may_deliver(
        rules,
        &delivery.message,
        token.partition.topic,
        delivery.qos,
    ) {
        Offer::Allowed
    } else {
        Offer::Denied
    }
}

// === impl Rules ===

impl Rules {
    /// Checks whether the ACLs allow a session to get one delivery.
    pub(crate) fn offer(&self, state: &mut SessionState, delivery: &Delivery) -> Offer {
        offer(self, state.rights(self), delivery)
    }

    /// Removes the deliveries that fail the read check from `taken`, which has just left the
    /// session's queue. Returns the removed records of shared subscriptions, which the caller gives
    /// back after releasing the lock.
    pub(crate) fn withhold(&self, state: &mut SessionState, taken: &mut Vec<Delivery>) -> Returned {
        let mut returned = Returned::new();
        let rights = state.rights(self);
        let is_denied = |delivery: &mut Delivery| offer(self, rights, delivery) != Offer::Allowed;
        let denied: Vec<Delivery> = taken.extract_if(.., is_denied).collect();
        self.count_skipped(denied.len());
        for Delivery {
            qos,
            token,
            message,
            ..
        } in denied
        {
            self.trace_message(state.caller(), &message);
            if qos > QoS::AtMostOnce {
                state.inbox_mut().withdraw_handed(&token);
            }
            if let Origin::Shared(group) = token.origin {
                returned.push((group, token.partition, token.offset));
            }
        }
        returned
    }
}
