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

/// The number of consecutive pauses for the log after which a phase proceeds anyway, because an
/// open transaction may block the log for a long time.
pub(super) const LOG_WAITS_MAX: u16 = 200;

pub(super) type Offsets = BTreeMap<PartitionId, Offset>;

/// The retained messages that one subscription is still to get.
#[derive(Debug, Clone)]
pub(crate) struct Phase {
    /// The subscription as it was when the phase began, including the starts.
    pub(super) subscription: Arc<Subscription>,
    /// True if the subscription was made on this connection, so that all live messages are newer.
    pub(crate) is_new: bool,
    pub(super) stage: Stage,
    pub(super) pass: Pass,
    pub(super) stored: StoredPhase,
    /// The index of the granted filter that is being read. A stored walk reads all granted filters
    /// at once.
    pub(super) part: usize,
    /// The position of the next read, which is ahead of a stored cursor by the queued messages.
    pub(super) next: Walk,
    /// The number of consecutive pauses for [`Verdict::Wait`].
    pub(super) log_waits: u16,
}

/// The stage of a phase. See the diagram in the parent module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The SUBSCRIBE waits until the index has all committed retained publishes.
    Joining,
    /// A background task of the session waits until the index has all committed retained publishes.
    JoiningLate,
    /// The phase queues messages when this turn comes.
    Walking(u64),
    /// The phase keeps its turn, and live messages are delivered until a timer ends the pause.
    Paused(u64),
    /// All messages of the phase are queued or sent.
    Queued,
    /// The next connection restarts the phase from the stored state.
    Interrupted,
}

/// The part of the index that a phase delivers.
#[derive(Debug, Clone)]
pub(super) enum Pass {
    /// The whole index, because the join succeeded in time.
    Whole,
    /// The entries that the node had when the join timed out. [`Pass::Missed`] follows.
    Known(Arc<JoinTimeout>),
    /// The entries that have come since, or for a stored walk all entries.
    Missed(Arc<JoinTimeout>),
    /// The entries that are below the positions at which the session has resumed.
    Resumed(Arc<ResumePoint>),
}

/// The node's state when a join timed out.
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
    /// The offsets for QoS 1 and 2.
    pub(super) positions: Offsets,
    /// The offsets for QoS 0.
    pub(super) live_starts: Offsets,
}

/// The part of a phase that is stored for the session's next owner.
#[derive(Debug, Clone)]
pub(super) enum StoredPhase {
    /// The session is not persistent, or the feature level is below 3.
    Nothing,
    /// A subscription of QoS 0 or 1 starts again with the first message.
    Filter,
    /// A subscription of QoS 2 passes each topic once and in order, and resumes after the last
    /// message that was sent.
    Walk(WalkId, WalkRecord),
}

/// The decision on one entry of a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Queue,
    /// The log brings this record or has brought a later one.
    Skip,
    /// The message would get ahead of older ones that the log has yet to bring.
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

    pub(super) fn walk_id(&self) -> Option<WalkId> {
        match self.stored {
            StoredPhase::Walk(id, _) => Some(id),
            StoredPhase::Nothing | StoredPhase::Filter => None,
        }
    }

    /// Whether the phase belongs to this very SUBSCRIBE, and not to a later one with the same
    /// filter.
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

    /// Whether an entry belongs to the present pass and part, whatever the session's queue and follower do.
    pub(super) fn includes(
        &self,
        index: &Retained,
        client_id: &str,
        entry: &RetainedEntry,
    ) -> bool {
        let is_own = self.subscription.options.no_local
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

    /// Whether the offset alone shows that a record is one of the subscription's live messages. The
    /// offset has to decide wherever live messages were not noted throughout: after a timeout, and
    /// on a later connection.
    fn is_live(&self, entry: &RetainedEntry) -> bool {
        let partition = entry.partition;
        let offset = entry.offset;
        if !self.subscription.covers(partition, offset) {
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

    /// Decides whether to deliver an included entry, given the records that the log has delivered
    /// and is still to deliver.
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
