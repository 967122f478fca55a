//! Chooses the member of a group that gets each record, by the group's strategy and within each
//! member's credit.

use std::sync::Arc;

use mainstem_broker_core::share::{Ledger, MemberId};
use mainstem_broker_follower::Record;
use mainstem_broker_mapping::Message;
use mainstem_broker_mqtt_base::scan::Scanned;
use mainstem_config::ShareStrategy;
use mainstem_record::{Offset, PartitionId, ProducerId, murmur2};

use super::{
    coordinator::Peer,
    protocol::{Amount, Assigned, Event, JoinId},
};

/// A record that matches a shared subscription's filter, and is to be assigned to one member of the
/// group.
#[derive(Clone)]
pub(crate) struct Candidate {
    pub(super) offset: Offset,
    pub(super) message: Arc<Message>,
    /// The producer of the record's transaction. `None` if the record is not transactional.
    pub(super) transaction: Option<ProducerId>,
    /// The hash of the message's topic or publisher, by which the shared subscription's hash
    /// strategies choose the member.
    key: u32,
}

/// A member of a shared subscription as the group's coordinator sees it, with the member's
/// flow-control credit.
pub(super) struct Consumer {
    pub(super) id: MemberId,
    pub(super) peer: Arc<Peer>,
    join_id: JoinId,
    pub(super) client_id: Arc<str>,
    /// The hash of the member's client id, by which the hash strategies choose. A member thus keeps
    /// its topics or publishers when it reconnects.
    hash: u32,
    /// The messages and bytes that the shared subscription has assigned to the member since
    /// joining. `limit` is the total that the member's credit allows.
    sent: Amount,
    limit: Amount,
    /// The number of messages that the shared subscription member had received when it last granted
    /// flow-control credit.
    credited_at: u64,
    /// The records that were just assigned to the shared subscription member, and are not yet
    /// queued for sending to the member's node.
    batch: Vec<Assigned>,
    /// True if an adaptive window makes the member take fewer records than the largest one would.
    pub(super) is_narrowed: bool,
    /// The time of the last [`Event::Delayed`] to the member.
    delay_ms: i64,
}

/// Chooses which connected member of a shared subscription gets each record, by the configured
/// strategy and within each member's credit.
pub(super) struct Assignor {
    strategy: ShareStrategy,
    /// The shared subscription's connected members, sorted by id, which is the order of joining.
    members: Vec<Consumer>,
    /// The index of the shared subscription member that round robin considers first for the next
    /// record.
    turn: usize,
    /// The indexes of the shared subscription members that have newly assigned records still to be
    /// sent.
    batched: Vec<usize>,
    /// The bytes of the last record that no member could take.
    blocked_bytes: u64,
}

/// The outcome of assigning a record to a member of a shared subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Assignment {
    /// The record needs no further assignment, because a member of the shared subscription holds it
    /// or held it before.
    Done,
    /// Every member of the shared subscription has declined the record, because the ACLs deny it.
    Denied,
    /// The record has to wait until a member of the shared subscription has room for more messages.
    Blocked,
}

/// Returns a member's weight for rendezvous hashing. The member with the highest weight gets a key,
/// so a change of members moves only the keys of the member that joined or left. The mixing is
/// SplitMix64's.
fn weight(key: u32, member: u32) -> u64 {
    let mut mixed = u64::from(key) << 32 | u64::from(member);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

// === impl Candidate ===

impl Record for Candidate {
    fn offset(&self) -> Offset {
        self.offset
    }

    fn is_at_most_once(&self) -> bool {
        self.message.qos == mainstem_broker_mapping::QoS::AtMostOnce
    }
}

impl Candidate {
    pub(crate) fn new(scanned: &Scanned<'_>, message: Arc<Message>, by: ShareStrategy) -> Self {
        let topic = scanned.topic.as_bytes();
        let key = match by {
            ShareStrategy::RoundRobin | ShareStrategy::Sticky => 0,
            ShareStrategy::HashTopic => murmur2(topic),
            // A Kafka producer's record has no client id.
            ShareStrategy::HashClientId => murmur2(scanned.view.publisher().unwrap_or(topic)),
        };
        Self {
            offset: scanned.offset,
            message,
            transaction: scanned.transaction,
            key: key.cast_unsigned(),
        }
    }
}

// === impl Consumer ===

impl Consumer {
    pub(super) fn new(
        id: MemberId,
        peer: Arc<Peer>,
        join_id: JoinId,
        client_id: &Arc<str>,
        room: Amount,
    ) -> Self {
        Self {
            id,
            peer,
            join_id,
            client_id: client_id.clone(),
            hash: murmur2(client_id.as_bytes()).cast_unsigned(),
            sent: Amount::default(),
            limit: room,
            credited_at: 0,
            batch: Vec::new(),
            is_narrowed: false,
            delay_ms: 0,
        }
    }

    pub(super) fn send(&self, event: Event) {
        self.peer.outbox.push(self.join_id, event);
    }

    pub(super) fn set_credit(&mut self, received: Amount, room: Amount) {
        (self.limit, self.credited_at) = (received, received.messages);
        self.limit += room;
    }

    /// Resets the member's flow control at the coordinator, after the member has discarded every
    /// record beyond `received` for lack of room. The member gets no more records until it grants
    /// new credit.
    pub(super) fn rewind(&mut self, received: Amount) {
        self.sent = received;
        self.set_credit(received, Amount::default());
    }

    /// Whether the member can take a message of `bytes`. The first message of a credit always fits.
    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        let is_first = self.sent.messages == self.credited_at;
        self.sent.messages < self.limit.messages
            && (is_first || self.sent.bytes.saturating_add(bytes) <= self.limit.bytes)
            && self.peer.has_room()
    }
}

// === impl Assignor ===

impl Assignor {
    pub(super) fn new(strategy: ShareStrategy) -> Self {
        Self {
            strategy,
            members: Vec::new(),
            turn: 0,
            batched: Vec::new(),
            blocked_bytes: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Consumer> {
        self.members.iter()
    }

    fn position(&self, id: MemberId) -> Result<usize, usize> {
        self.members.binary_search_by_key(&id, |member| member.id)
    }

    pub(super) fn get_mut(&mut self, id: MemberId) -> Option<&mut Consumer> {
        let at = self.position(id).ok()?;
        self.members.get_mut(at)
    }

    pub(super) fn insert(&mut self, member: Consumer) {
        let (Ok(at) | Err(at)) = self.position(member.id);
        self.members.insert(at, member);
    }

    pub(super) fn remove(&mut self, id: MemberId) -> Option<Consumer> {
        Some(self.members.remove(self.position(id).ok()?))
    }

    /// Whether any member of the shared subscription has flow-control credit for another message.
    pub(super) fn has_room(&self) -> bool {
        self.members.iter().any(|member| member.has_room_for(0))
    }

    /// Returns the narrowed members that have no credit for the next record.
    pub(super) fn narrowed_without_room(&mut self) -> impl Iterator<Item = &mut Consumer> {
        let bytes = self.blocked_bytes;
        self.members
            .iter_mut()
            .filter(move |member| member.is_narrowed && !member.has_room_for(bytes))
    }

    /// Assigns a record to one member of the shared subscription, if the `ledger` shows the record
    /// as available. The caller must call [`Assignor::flush`] before changing the members.
    pub(super) fn assign(
        &mut self,
        ledger: &mut Ledger,
        partition: PartitionId,
        candidate: Candidate,
    ) -> Assignment {
        let Candidate {
            offset,
            message,
            key,
            ..
        } = candidate;
        let Some(declined_by) = ledger.available(partition, offset) else {
            return Assignment::Done;
        };

        let amount = Amount::of(&message);
        let Some(at) = self.choose(key, amount.bytes, declined_by) else {
            let has_declined = |member: &Consumer| declined_by.contains(&member.id);
            return if !self.is_empty() && self.iter().all(has_declined) {
                Assignment::Denied
            } else {
                self.blocked_bytes = amount.bytes;
                Assignment::Blocked
            };
        };

        let member = &mut self.members[at];
        if !ledger.acquire((partition, offset), member.id, member.sent.messages) {
            return Assignment::Blocked;
        }

        if member.batch.is_empty() {
            self.batched.push(at);
        }
        member.sent += amount;
        member.peer.reserve(message.queued_bytes());
        member.batch.push(Assigned {
            partition,
            offset,
            message,
        });
        self.turn = at + 1;
        Assignment::Done
    }

    /// Returns the index of the shared subscription member that gets a record of `bytes`, or `None`
    /// if that member has no credit. Only round robin skips a member without credit, because the
    /// other strategies preserve order.
    fn choose(&self, key: u32, bytes: u64, declined_by: &[MemberId]) -> Option<usize> {
        let count = self.members.len();
        let is_eligible = |at: &usize| !declined_by.contains(&self.members[*at].id);
        let has_room = |at: &usize| self.members[*at].has_room_for(bytes);
        let chosen = match self.strategy {
            ShareStrategy::RoundRobin => {
                let in_turn = (0..count).map(|step| (self.turn + step) % count);
                in_turn.filter(is_eligible).find(has_room)
            }
            ShareStrategy::Sticky => (0..count).find(is_eligible),
            ShareStrategy::HashTopic | ShareStrategy::HashClientId => (0..count)
                .filter(is_eligible)
                .max_by_key(|at| weight(key, self.members[*at].hash)),
        };
        chosen.filter(has_room)
    }

    /// Sends the newly assigned records to the shared subscription's members, in one event per
    /// member. Adaptive windows have held up their QoS 0 messages for `delay_ms`.
    pub(super) fn flush(&mut self, delay_ms: i64) {
        for at in self.batched.drain(..) {
            let member = &mut self.members[at];
            if member.delay_ms != delay_ms {
                member.delay_ms = delay_ms;
                member.send(Event::Delayed { delay_ms });
            }

            let records = std::mem::take(&mut member.batch);
            let sequence = member.sent.messages - records.len() as u64;
            member.peer.charge();
            member.send(Event::Deliver { sequence, records });
        }
    }
}
