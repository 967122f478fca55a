//! Connects a member to the session's inbox. Assigned records are queued in the inbox, and the
//! member's credit follows the room that is left.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mainstem_broker_core::share::Outcome;
use mainstem_broker_mapping::QoS;

use super::{
    member::{Member, MemberRoute, MemberSession},
    protocol::{Amount, Assigned, JoinId, Request},
};
use crate::{
    rules::{Offer, Rules},
    session::{
        inbox::delivery::{Delivery, Origin, Token},
        state::SessionEntry,
    },
};

impl MemberSession for SessionEntry {
    fn receive(
        &self,
        member: &Arc<Member>,
        rules: Option<&Rules>,
        id: JoinId,
        sequence: u64,
        records: Vec<Assigned>,
    ) {
        let mut session = self.state.lock();
        let mut state = member.state.lock();
        let options = state.options;
        let is_member = session.is_online() && !state.has_left;
        let is_next =
            |route: &&mut MemberRoute| route.id == id && route.received.messages == sequence;
        let Some(route) = state.route.as_mut().filter(is_next) else {
            return;
        };

        // The messages that are still queued keep their delay.
        if session.inbox().queued() == 0 {
            member
                .group_delay_ms
                .store(route.delay_ms, Ordering::Relaxed);
        } else {
            member
                .group_delay_ms
                .fetch_max(route.delay_ms, Ordering::Relaxed);
        }

        let mut wakes = false;
        for record in records {
            let place = (record.partition, record.offset);
            let amount = Amount::of(&record.message);
            let token = Token {
                origin: Origin::Shared(member.clone()),
                partition: record.partition,
                offset: record.offset,
            };
            let delivery = Delivery::new(record.message, &options, token);
            let qos = delivery.qos;
            let offer = if !is_member {
                Offer::NotMember
            } else if session.is_outside(&delivery.message.topic) {
                Offer::Denied
            } else {
                rules.map_or(Offer::Allowed, |rules| session.offer(rules, &delivery))
            };
            // A session that has lost its right is woken later, when the subscriptions follow the
            // rules.
            wakes |= offer != Offer::NotMember;
            if offer == Offer::Denied {
                route.link.settle(id, Outcome::Declined, place);
            } else if offer == Offer::NotMember || !session.queue(delivery) {
                let received = route.received;
                route.send(Request::Rewind { received });
                break;
            } else if qos == QoS::AtMostOnce {
                route.link.settle(id, Outcome::Acknowledged, place);
            }
            route.count(amount, qos);
        }
        route.credit = 0;
        if is_member && !std::mem::replace(&mut route.is_uncredited, true) {
            session.note_uncredited(member);
        }
        drop((state, session));
        if wakes {
            self.notify.notify_one();
        }
    }

    fn close_route(&self, member: &Member, id: JoinId) -> bool {
        let mut session = self.state.lock();
        member.drop_route(id, || {
            let discarded = session.discard_shared(member);
            self.notify.notify_one();
            discarded
        })
    }

    fn lift_window(&self, now: Duration) {
        self.state.lock().lift_window_for_group(now);
        self.notify.notify_one();
    }
}
