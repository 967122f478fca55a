//! Applies the [`Rules`] to each delivery of a session (I-MQTT-6).

use mainstem_broker_core::Caller;

use crate::{
    rules::{Offer, Rules, SessionRights},
    session::inbox::{
        Returned,
        delivery::{Delivery, Origin},
    },
};

// === impl SessionRights ===

impl SessionRights {
    pub(super) fn offer(&mut self, rules: &Rules, delivery: &Delivery) -> Offer {
        let token = &delivery.token;
        if let Origin::Shared(group) = &token.origin
            && !self.is_granted()
            && !group.admits(self.rights())
        {
            return Offer::NotMember;
        }
        if self.may_deliver(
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
