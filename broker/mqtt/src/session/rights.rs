//! Applies the [`Rules`] to a session: to its owner, its will and each of its deliveries (I-MQTT-6).

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{QoS, User, topic};
use mainstem_broker_mqtt_base::is_reserved_for_presence;
use mainstem_broker_security::PublishKind;

use super::{State, inbox::Returned};
use crate::{
    ConnectError, Delivery, PublishError, Rejection, Will,
    delivery::Origin,
    drops::Dropped,
    hub::Hub,
    rules::{Offer, Rules, SessionRights, Standing},
};

fn offer(rules: &Rules, rights: &mut SessionRights, delivery: &Delivery) -> Offer {
    let token = &delivery.token;
    if let Origin::Shared(group) = &token.origin
        && !rights.is_granted()
        && !group.admits(rights.rights())
    {
        return Offer::NotMember;
    }
    match rights.may_deliver(
        rules,
        &delivery.message,
        token.partition.topic,
        delivery.qos,
    ) {
        true => Offer::Allowed,
        false => Offer::Denied,
    }
}

// === impl Rules ===

impl Rules {
    /// A session's present rights, compiled again if the rules have changed.
    pub(super) fn of_session<'s>(&self, state: &'s mut State) -> &'s mut SessionRights {
        self.refresh(&mut state.rights, &state.caller)
    }
}

// === impl Hub ===

impl Hub {
    /// See [`Rules::until_granted`]. Without security it returns at once.
    pub(crate) async fn until_granted(&self) {
        if let Some(rules) = &self.rules {
            rules.until_granted().await;
        }
    }

    /// The read check of one delivery. Without security all is allowed.
    pub(crate) fn offer(&self, state: &mut State, delivery: &Delivery) -> Offer {
        match &self.rules {
            Some(rules) => offer(rules, rules.of_session(state), delivery),
            None => Offer::Allowed,
        }
    }

    /// Removes what fails the read check from `taken`, which has just left the session's queue.
    /// Returns what of that is for other members of share groups, to be given back without the lock.
    pub(crate) fn withhold(&self, state: &mut State, taken: &mut Vec<Delivery>) -> Returned {
        let mut returned = Returned::new();
        let Some(rules) = &self.rules else {
            return returned;
        };
        let rights = rules.of_session(state);
        let is_denied = |delivery: &mut Delivery| offer(rules, rights, delivery) != Offer::Allowed;
        let denied: Vec<Delivery> = taken.extract_if(.., is_denied).collect();
        rules.count_skipped(denied.len());
        for Delivery { qos, token, .. } in denied {
            if qos > QoS::AtMostOnce {
                state.inbox.withdraw_handed(&token);
            }
            if let Origin::Shared(group) = token.origin {
                returned.push((group, token.partition, token.offset));
            }
        }
        returned
    }

    /// Whether `user` is known to be removed. Without security nobody is.
    pub(crate) fn is_removed(&self, user: Option<&User>) -> bool {
        let known = self.rules.as_ref().zip(user);
        known.is_some_and(|(rules, user)| rules.is_removed(user))
    }

    /// As [`Standing::of`], for a session of this node: one that has ended is nobody's.
    pub(crate) fn standing(&self, state: &State, claimant: Option<&User>) -> Standing {
        match Standing::of(self.rules.as_deref(), state.user.as_deref(), claimant) {
            Standing::Foreign if !state.online && !state.is_persistent() => Standing::Over,
            standing => standing,
        }
    }

    /// Audits a CONNECT to another user's session, and returns its error.
    pub(crate) fn reject_foreign(&self, caller: &Caller) -> ConnectError {
        if let Some(rules) = &self.rules {
            let session = format_args!("mqtt-session:{}", caller.client_id);
            rules.security.audit().denied(caller, "connect", &session);
        }
        ConnectError::NotAuthorized
    }

    /// A will needs Write at CONNECT. With `mqtt.allow.denied.will`, one that is denied is taken out of
    /// `will` instead, so that not even the session stores it.
    pub(crate) fn authorize_will(
        &self,
        caller: &Caller,
        will: &mut Option<Will>,
    ) -> Result<(), ConnectError> {
        let Some(denied) = will.take_if(|will| !self.may_leave_will(caller, will)) else {
            return Ok(());
        };
        if let Some(rules) = &self.rules {
            rules.audit_denial(caller, "write", &denied.topic);
        }
        if !self.core.config.security.mqtt_allow_denied_will {
            return Err(ConnectError::WillDenied);
        }
        let why = PublishError::Rejected(Rejection::NotAuthorized);
        self.metrics
            .record_drop(Dropped::Will, &caller.client_id, 1, &why);
        Ok(())
    }

    fn may_leave_will(&self, caller: &Caller, will: &Will) -> bool {
        let (name, kind) = (will.topic.as_str(), PublishKind::new(will.qos, will.retain));
        let name = self.publisher.delayed.topics.target(name);
        !topic::is_reserved(name)
            && !is_reserved_for_presence(&self.core, name)
            && self.rules.as_ref().is_none_or(|rules| {
                let image = self.core.image();
                let stored_in = self.router.planned_route(&image, name);
                rules.compile(caller).may_publish(name, stored_in, kind)
            })
    }

    /// Whether a client's will is to be dropped, because its user is removed or it is banned.
    pub(crate) fn is_will_revoked(&self, caller: &Caller, user: Option<&User>) -> bool {
        let rules = self.rules.as_ref();
        rules.is_some_and(|rules| rules.is_revoked(caller, user))
    }
}
