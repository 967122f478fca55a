//! Withdraws queued or handed-out messages that a session may not get after all.

use mainstem_broker_mapping::QoS;
use mainstem_record::{Offset, PartitionId};

use super::{
    Inbox, Returned,
    delivery::{Delivery, Origin, Token},
};
use crate::share::member::Member;

impl Inbox {
    /// Withdraws a message that was just taken from the queue for the connection and will not be
    /// sent. The session's position moves past the message. A shared subscription still waits for
    /// the message.
    pub(crate) fn withdraw_handed(&mut self, token: &Token) {
        let is_same = |other: &Token| match (&other.origin, &token.origin) {
            (Origin::Shared(one), Origin::Shared(two)) if one.number != two.number => false,
            _ => other.is_same(token),
        };
        if let Some(at) = self.handed.iter().position(is_same) {
            self.handed.remove(at);
            self.uncount(token);
        }
    }

    /// Drops the QoS 1 and 2 messages that are queued for a membership, because the group has
    /// released them. Later QoS 0 messages are dropped too, or the released messages would arrive
    /// after those. Returns the places of the dropped QoS 0 messages.
    pub(crate) fn discard_shared(&mut self, member: &Member) -> Vec<(PartitionId, Offset)> {
        let mut dropped = Vec::new();
        let mut first = u64::MAX;
        self.own
            .queue
            .remove(|sequence, Delivery { qos, token, .. }| {
                let is_its =
                    matches!(&token.origin, Origin::Shared(of) if of.number == member.number);
                if is_its && *qos > QoS::AtMostOnce {
                    first = first.min(sequence);
                }
                let is_dropped = is_its && sequence >= first;
                if is_dropped && *qos == QoS::AtMostOnce {
                    dropped.push((token.partition, token.offset));
                }
                is_dropped
            });
        self.settle();
        dropped
    }

    /// Removes the queued messages of the shared subscriptions that `is_lost` selects, and returns
    /// the records for other members.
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
        self.settle();
        returned
    }
}
