//! The retained phase of one subscription, and the rules that decide which records come from the
//! log instead.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker_follower::LogFollower;
use mainstem_broker_mapping::{QoS, topic};
use mainstem_broker_mqtt_retained::{Cut, Retained, RetainedEntry, Walk};
use mainstem_record::{Offset, PartitionId};

use super::replacements::Replacements;
use crate::session::{
    inbox::delivery::{Delivery, Origin, Token, WalkId},
    records::WalkRecord,
    state::subscription::Subscription,
};

/// The number of consecutive pauses in which a retained message waits for older live messages from
/// the log. After that the message is sent anyway, because an open transaction may block the log
/// for a long time.
pub(super) const LOG_WAITS_MAX: u16 = 200;

pub(crate) type Offsets = BTreeMap<PartitionId, Offset>;

/// The progress of sending one subscription the retained messages that it is still to get.
#[derive(Debug, Clone)]
pub(crate) struct Phase {
    /// The subscription that gets the retained messages, with the options and start offsets that it
    /// had when this delivery began.
    pub(super) subscription: Arc<Subscription>,
    /// True if the subscription was made on this connection, so that all its live messages are
    /// newer than the retained ones.
    pub(crate) is_new: bool,
    pub(super) stage: Stage,
    pub(super) pass: Pass,
    pub(super) stored: StoredPhase,
    /// The index of the filter whose retained messages are being read, among the filters that the
    /// ACLs grant the subscription. A QoS 2 subscription with a stored cursor reads all granted
    /// filters at once.
    pub(super) part: usize,
    /// The position of the next read of the retained index, which is ahead of a stored cursor by
    /// the queued messages.
    pub(super) next: Walk,
    /// The number of consecutive pauses in which the next retained message has waited for older
    /// live messages from the log.
    pub(super) log_waits: u16,
}

/// The stage of sending a subscription's retained messages. See the diagram in the parent module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The subscription gets no retained messages yet, because its SUBSCRIBE waits until the node's
    /// retained index has all committed retained publishes.
    Joining,
    /// The subscription's retained messages wait for a background task that brings the node's
    /// retained index up to date, after a timeout or a reconnect.
    JoiningLate,
    /// The subscription is in the session's line for retained messages, at the place with this
    /// number. Only the first subscription in the line is sent messages.
    Walking(u64),
    /// Sending retained messages is paused until a timer fires, and live messages are delivered
    /// meanwhile. The subscription keeps this place in the line.
    Paused(u64),
    /// All retained messages of the subscription are queued or sent.
    Queued,
    /// Sending the subscription's retained messages was cut off, and the next connection restarts
    /// it from the stored state.
    Interrupted,
}

/// Selects which of the matching retained messages one scan of the retained index sends to a
/// subscription: all, or only a part after a timeout or a reconnect.
#[derive(Debug, Clone)]
pub(super) enum Pass {
    /// The scan sends the subscription all matching retained messages, because the retained index
    /// caught up with the log in time.
    Whole,
    /// The retained messages that the node had when the wait for the index to catch up timed out. A
    /// scan for the rest, [`Pass::Missed`], follows.
    Known(Arc<JoinTimeout>),
    /// The retained messages that have arrived since the wait for the index timed out, or all
    /// retained messages for a subscription with a stored cursor.
    Missed(Arc<JoinTimeout>),
    /// After a reconnect, the retained messages below the session's log positions. The log delivers
    /// the later ones.
    Resumed(Arc<ResumePoint>),
}

/// A snapshot from when a SUBSCRIBE gave up waiting for the retained index to catch up. The
/// snapshot separates the retained messages known then from those that arrive later.
#[derive(Debug)]
pub(super) struct JoinTimeout {
    pub(super) cut: Cut,
    /// The offsets at which the live messages of a repeated subscription begin. The subscription's
    /// own starts date from the first SUBSCRIBE.
    pub(super) live_starts: Option<Offsets>,
}

/// The offsets from which the log delivers every message to a resumed session.
#[derive(Debug)]
pub(super) struct ResumePoint {
    /// The offsets from which the log delivers every QoS 1 and 2 message to the resumed session.
    pub(super) positions: Offsets,
    /// The offsets from which the log delivers every QoS 0 message to the resumed session.
    pub(super) live_starts: Offsets,
}

/// The part of a subscription's progress through its retained messages that is stored, for the
/// session's next owner.
#[derive(Debug, Clone)]
pub(super) enum StoredPhase {
    /// No progress through retained messages is stored, because the session is not persistent.
    Nothing,
    /// Only the filter is stored, so a subscription of QoS 0 or 1 starts again with the first
    /// retained message.
    Filter,
    /// A cursor is stored, so a subscription of QoS 2 gets each retained topic once and in order,
    /// and resumes after the last message that was sent.
    Walk(WalkId, WalkRecord),
}

/// The decision whether a retained message is queued for a subscription now, skipped, or has to
/// wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Queue,
    /// The retained message is not sent, because live delivery brings the same record or has
    /// brought a later one.
    Skip,
    /// The retained message has to wait, because it would get ahead of older messages that live
    /// delivery has yet to bring.
    Wait,
}

impl Phase {
    pub(super) fn new(subscription: Arc<Subscription>, is_new: bool, stored: StoredPhase) -> Self {
        Self {
            subscription,
            is_new,
            stage: Stage::Joining,
            pass: Pass::Whole,
            stored,
            part: 0,
            next: Walk::default(),
            log_waits: 0,
        }
    }

    pub(super) fn is_stored(&self) -> bool {
        !matches!(self.stored, StoredPhase::Nothing)
    }

    pub(crate) fn walk_id(&self) -> Option<WalkId> {
        match self.stored {
            StoredPhase::Walk(id, _) => Some(id),
            StoredPhase::Nothing | StoredPhase::Filter => None,
        }
    }

    /// Whether this retained delivery was started for this very subscription, and not for a later
    /// SUBSCRIBE with the same filter.
    pub(super) fn is_for(&self, subscription: &Arc<Subscription>) -> bool {
        Arc::ptr_eq(&self.subscription, subscription)
    }

    pub(super) fn begin_part(&mut self, part: usize) {
        self.part = part;
        self.next = match (&self.stored, &self.pass) {
            (StoredPhase::Walk(_, cursor), _) => Walk::after(cursor.after.clone()),
            (_, Pass::Missed(timeout)) => Walk::since(timeout.cut.clone()),
            _ => Walk::default(),
        };
    }

    pub(super) fn delivery(&self, entry: &RetainedEntry) -> Delivery {
        let token = Token {
            origin: Origin::Retained(self.walk_id()),
            partition: entry.partition,
            offset: entry.offset,
        };
        let mut delivery = Delivery::new(entry.message.clone(), &self.subscription.options, token);
        delivery.retain = true;
        delivery
    }

    /// Whether a retained message belongs to the subscription's current scan of the retained index
    /// and current granted filter. The session's queue and log position are not considered.
    pub(super) fn includes(
        &self,
        index: &Retained,
        client_id: &str,
        entry: &RetainedEntry,
    ) -> bool {
        let is_own = self.subscription.options.no_local
            && !entry.message.is_certificate
            && !entry.publisher.is_empty()
            && *entry.publisher == *client_id;
        // A topic that an earlier granted filter matches was already queued with that filter.
        let mut earlier = self.subscription.filters()[..self.part].iter();
        let is_in_pass = match &self.pass {
            // The second pass leaves out live records, so `verdict` decides on them in this one.
            Pass::Known(timeout) => self.is_live(entry) || !index.is_since(&timeout.cut, entry),
            _ => !self.is_live(entry),
        };
        !is_own && is_in_pass && !earlier.any(|filter| topic::matches(filter, &entry.topic))
    }

    /// Whether the offset alone shows that the subscription gets a retained message's record as a
    /// live message instead. The offset has to decide wherever live messages were not tracked
    /// throughout: after a timeout, and on a later connection.
    fn is_live(&self, entry: &RetainedEntry) -> bool {
        let partition = entry.partition;
        let offset = entry.offset;
        if entry.message.is_certificate || !self.subscription.covers(partition, offset) {
            return false;
        }

        let is_acknowledged =
            self.subscription.options.qos.min(entry.message.qos) > QoS::AtMostOnce;
        if let StoredPhase::Walk(_, cursor) = &self.stored
            && let Some(live_from) = &cursor.live_from
            && is_acknowledged
            && (!self.is_new || matches!(self.pass, Pass::Missed(_)))
        {
            let place = live_from.binary_search_by_key(&partition, |(id, _)| *id);
            return !place.is_ok_and(|place| offset < live_from[place].1);
        }

        let is_reached = |start: &Offset| offset >= *start;
        let has_started = |starts: &Offsets| starts.get(&partition).is_some_and(is_reached);
        match &self.pass {
            Pass::Whole => false,
            Pass::Known(timeout) | Pass::Missed(timeout) => {
                timeout.live_starts.as_ref().is_none_or(has_started)
            }
            Pass::Resumed(point) if is_acknowledged => {
                point.positions.get(&partition).is_none_or(is_reached)
            }
            Pass::Resumed(point) => has_started(&point.live_starts),
        }
    }

    /// Decides whether a matching retained message is queued, skipped or has to wait, given the
    /// live messages that the log has delivered and is still to deliver.
    pub(super) fn verdict(
        &self,
        delivery: &Delivery,
        follower: &LogFollower,
        replacements: &Replacements,
        index: &Retained,
    ) -> Verdict {
        let partition = delivery.token.partition;
        let offset = delivery.token.offset;
        let is_covered = self.subscription.covers(partition, offset);
        let is_ahead = is_covered && follower.will_deliver(partition, delivery);
        if !self.is_new && is_ahead && self.log_waits < LOG_WAITS_MAX {
            return Verdict::Wait;
        }

        let latest = replacements.latest(&delivery.message.topic, |id| index.is_last_value(id));
        let is_replaced = latest.is_some_and(|(id, at)| {
            if id == partition {
                at > offset
            } else {
                // A backlog may be older than the entry, but a record after the start of a new
                // subscription is not.
                self.is_new && self.subscription.covers(id, at)
            }
        });

        // A repeated subscription gets the retained copy as well.
        let is_live = self.is_new
            && is_covered
            && (is_ahead
                || latest == Some((partition, offset))
                || (self.next.is_revisiting() && delivery.qos > QoS::AtMostOnce));

        if is_replaced || is_live {
            Verdict::Skip
        } else {
            Verdict::Queue
        }
    }
}
