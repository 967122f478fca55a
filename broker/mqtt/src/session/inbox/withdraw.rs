//! Taking back what a session may not have after all.

use mainstem_broker_mapping::QoS;

use super::{
    Inbox, Returned,
    delivery::{Delivery, Origin, Token},
};
use crate::share::member::Member;

impl Inbox {
    /// What was just handed out is not sent. The position moves past it; its share group, if it has one,
    /// still waits for it.
    pub(crate) fn withdraw_handed(&mut self, token: &Token) {
        let is_same = |other: &Token| match (&other.origin, &token.origin) {
            (Origin::Shared(one), Origin::Shared(two)) if one.number != two.number => false,
            _ => other.is_same(token),
        };
        if let Some(at) = self.handed.iter().position(is_same) {
            self.handed.remove(at);
        }
    }

    /// Drops the QoS 1 and 2 messages that are queued for a membership: its group has released them. QoS 0
    /// behind them is dropped too, because they would come after it.
    pub(crate) fn discard_shared(&mut self, member: &Member) {
        let mut first = u64::MAX;
        self.own
            .queue
            .remove(|sequence, Delivery { qos, token, .. }| {
                let is_its =
                    matches!(&token.origin, Origin::Shared(of) if of.number == member.number);
                if is_its && *qos > QoS::AtMostOnce {
                    first = first.min(sequence);
                }
                is_its && sequence >= first
            });
        self.settle();
    }

    /// Takes what is queued of the share groups that `is_lost` names, for their other members.
    pub(crate) fn withdraw_shared(&mut self, is_lost: impl Fn(&Member) -> bool) -> Returned {
        let mut returned = Returned::new();
        self.own
            .queue
            .remove(|_, Delivery { token, .. }| match &token.origin {
                Origin::Shared(group) if is_lost(group) => {
                    returned.push((group.clone(), token.partition, token.offset));
                    true
                }
                _ => false,
            });
        returned
    }
}
