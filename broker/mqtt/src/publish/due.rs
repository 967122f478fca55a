//! Publishes the due messages of one lane exactly once (I-MQTT-12).
//!
//! ```text
//! intent: their partitions ──> appends, each under a QoS 2 identity ──> tombstones
//! ```
//!
//! If a round is interrupted, the next round, under this leader or another, repeats the remainder
//! of the intent and nothing else. A partition recognises each repeat. Where a partition may not,
//! because it has evicted producer state or no longer takes the topic, the partition's log is
//! searched first.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use mainstem_broker_core::{Caller, Principal, Protocol};
use mainstem_broker_mqtt_base::{
    PublishError, Rejection,
    drops::{DropMetrics, Dropped},
    is_reserved_for_presence,
};
use mainstem_broker_mqtt_delayed::{Envelope, Id, Intent, Lane, PublishDue, Term};
use mainstem_env::BoxFuture;
use mainstem_log::{Ack, AppendChain, Doubt};
use mainstem_record::{Offset, PartitionId, TimestampMs};

use super::{Destination, MessageTicket, PublishAuthor, Publisher};
use crate::{delivery::Deliverer, limits::CLOCK_SKEW_MS_MAX};

/// Publishes delayed messages when they are due.
pub(crate) struct DuePublisher {
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) reader: Arc<Deliverer>,
    pub(crate) drops: Arc<DropMetrics>,
}

struct LaneRound<'a> {
    publisher: &'a Publisher,
    reader: &'a Deliverer,
    drops: &'a DropMetrics,
    term: &'a Term,
    lane: Lane,
    /// The cached results of searching the log for delayed messages that an interrupted attempt
    /// already published: the sequences found, and the end of the search. The key is the partition,
    /// and whether the whole range had to be searched.
    searched: BTreeMap<(PartitionId, bool), (BTreeSet<u64>, Offset)>,
    /// True once this node has confirmed that it has all ACLs and roles under which the due delayed
    /// messages were accepted.
    knows_rules: bool,
}

/// A delayed message that is due, and the Kafka topic to publish the message to.
struct Planned {
    id: Id,
    envelope: Envelope,
    destination: Destination,
    doubt: Option<Doubt>,
}

/// A delayed message that is published or dropped, and so can be deleted. `error` is the reason for
/// a drop.
struct Finished {
    id: Id,
    envelope: Envelope,
    error: Option<Rejection>,
}

fn caller_of(envelope: &Envelope) -> Caller {
    let user = envelope.user.as_ref();
    Caller {
        principal: user.map_or_else(Principal::anonymous, |user| user.principal.clone()),
        protocol: Protocol::Mqtt,
        address: SocketAddr::new(envelope.address, 0),
        client_id: envelope.client_id.clone(),
        login_rights: envelope.note.clone().map(Arc::new),
        user_id: user.and_then(|user| user.id).map(|id| id.0),
    }
}

// === impl Finished ===

impl Finished {
    fn new(id: Id, envelope: Envelope, error: Option<Rejection>) -> Self {
        Self {
            id,
            envelope,
            error,
        }
    }
}

// === impl DuePublisher ===

impl PublishDue for DuePublisher {
    fn publish<'a>(
        &'a self,
        term: &'a Term,
        lane: Lane,
    ) -> BoxFuture<'a, Result<(), PublishError>> {
        let round = LaneRound {
            publisher: &self.publisher,
            reader: &self.reader,
            drops: &self.drops,
            term,
            lane,
            searched: BTreeMap::new(),
            knows_rules: false,
        };
        Box::pin(round.run())
    }
}

// === impl LaneRound ===

impl LaneRound<'_> {
    async fn run(mut self) -> Result<(), PublishError> {
        if self
            .publisher
            .rules
            .as_ref()
            .is_some_and(|rules| !rules.knows_users())
        {
            return Err(PublishError::Transient(
                "the users are not loaded".to_owned(),
            ));
        }

        let time = self.publisher.core.env.timeline();
        let now_ms = time.now_ms();
        let (due, earlier) = self.term.next_round(self.lane, &time);
        let mut planned = Vec::new();
        let mut finished = Vec::new();
        for (id, value) in due {
            let Some(envelope) = Envelope::decode(&value) else {
                continue;
            };
            match Box::pin(self.plan(id, &envelope, earlier.as_ref())).await {
                Ok(Some((destination, doubt))) => planned.push(Planned {
                    id,
                    envelope,
                    destination,
                    doubt,
                }),
                Ok(None) => finished.push(Finished::new(id, envelope, None)),
                Err(PublishError::Rejected(why)) => {
                    finished.push(Finished::new(id, envelope, Some(why)));
                }
                Err(error) => return Err(error),
            }
        }

        // Delete the finished messages before the intent that names them is replaced.
        self.finish(finished).await?;
        let since_ms = earlier.map_or(now_ms, |earlier| earlier.since_ms.min(now_ms));
        self.intend(&mut planned, since_ms).await?;

        let (finished, outcome) = Box::pin(self.append_all(planned)).await;
        self.finish(finished).await.and(outcome)
    }

    /// Returns a message's destination, and the range in which an earlier attempt may have stored
    /// the message. Returns `None` if the log already has the message.
    async fn plan(
        &mut self,
        id: Id,
        envelope: &Envelope,
        earlier: Option<&Intent>,
    ) -> Result<Option<(Destination, Option<Doubt>)>, PublishError> {
        let publisher = self.publisher;
        let caller = caller_of(envelope);
        let topic = envelope.publish.topic.as_str();
        let rules = publisher.rules.as_ref();
        if rules.is_some_and(|rules| rules.is_revoked(&caller, envelope.user.as_ref())) {
            return Err(Rejection::NotAuthorized.into());
        }
        // Presence may have been switched on while the message waited.
        if is_reserved_for_presence(&publisher.core, topic) {
            return Err(Rejection::NotAuthorized.into());
        }

        let mut destination = self.authorize(&caller, envelope).await?;
        let earlier =
            earlier.and_then(|intent| Some((*intent.partitions.get(&id)?, intent.since_ms)));
        if let Some((former, _)) = earlier
            && destination.partition_id(topic) != former
        {
            let still = publisher.former_destination(former, topic, None);
            destination = still.unwrap_or(destination);
        }

        publisher
            .check_schema(&mut destination, &envelope.client_id, &envelope.publish)
            .await?;
        if envelope.empty_is_tombstone {
            destination.store_empty_as_tombstone();
        }

        let Some((former, since_ms)) = earlier else {
            return Ok(Some((destination, None)));
        };
        let is_moved = destination.partition_id(topic) != former;
        if !self.searched.contains_key(&(former, is_moved)) {
            let searched = self.search(former, since_ms, is_moved).await?;
            self.searched.insert((former, is_moved), searched);
        }

        let (found, searched_to) = &self.searched[&(former, is_moved)];
        let doubt = (!is_moved).then_some(Doubt {
            since: TimestampMs(since_ms),
            searched_to: *searched_to,
        });
        Ok((!found.contains(&id.number)).then_some((destination, doubt)))
    }

    /// Returns a message's destination, if the publisher may still write there. The check is the
    /// same as for a will.
    async fn authorize(
        &mut self,
        caller: &Caller,
        envelope: &Envelope,
    ) -> Result<Destination, PublishError> {
        let publisher = self.publisher;
        let topic = envelope.publish.topic.as_str();
        let rules = match &publisher.rules {
            Some(rules) if envelope.user.is_some() => rules,
            _ => return publisher.destination(caller, topic, None).await,
        };

        loop {
            let rights = rules.compile(caller);
            match publisher.destination(caller, topic, Some(&rights)).await {
                Err(PublishError::Rejected(Rejection::NotAuthorized)) => {}
                found => return found,
            }
            if self.knows_rules {
                rules.audit_denial(caller, "write", topic);
                return Err(Rejection::NotAuthorized.into());
            }
            // The node that accepted the message may know of a grant that this node lacks.
            if !rules.catch_up().await {
                let reason = "the ACLs or the users may be out of date";
                return Err(PublishError::Transient(reason.to_owned()));
            }
            self.knows_rules = true;
        }
    }

    /// Searches a partition's log for the delayed messages that this lane has published since
    /// `since_ms` and that the producer state may no longer recognise as repeats. Returns the
    /// sequence numbers and the offset at which the search ended. With `is_moved`, all records
    /// since then are searched.
    async fn search(
        &self,
        partition: PartitionId,
        since_ms: i64,
        is_moved: bool,
    ) -> Result<(BTreeSet<u64>, Offset), PublishError> {
        let publisher = self.publisher;
        let core = &self.publisher.core;
        let mut found = BTreeSet::new();
        if core.image().partition(partition).is_none() {
            return Ok((found, Offset::ZERO));
        }

        let unavailable = || {
            let reason = "failed to search for delayed messages";
            publisher.unavailable(partition, &reason)
        };
        let since = TimestampMs(since_ms.saturating_sub(CLOCK_SKEW_MS_MAX));
        let offsets = if is_moved {
            publisher.router.until_committed(partition).await?;
            let start = core.routing.leader_arrived_since(partition, since).await;
            let end = core.routing.leader_end(partition).await.ok();
            start.zip(end).map(|(start, end)| start..end)
        } else {
            core.routing.evicted_qos2(partition, since).await
        };
        let offsets = offsets.ok_or_else(unavailable)?;

        let session = self.term.session(self.lane);
        let mut from = offsets.start;
        while from < offsets.end {
            let reading = self.reader.read_qos2(partition, from).await;
            let (identities, next) = reading.ok_or_else(unavailable)?;
            let own = identities
                .iter()
                .filter(|identity| identity.session == session);
            found.extend(own.map(|identity| identity.sequence));
            from = next;
        }
        Ok((found, from))
    }

    /// Stores the partitions that the due delayed messages are about to be published to, so that a
    /// retry can find duplicates. Removes from `planned` the messages that were cancelled first.
    async fn intend(&self, planned: &mut Vec<Planned>, since_ms: i64) -> Result<(), PublishError> {
        if planned.is_empty() {
            return Ok(());
        }
        let partitions = planned.iter().map(|message| {
            let topic = &message.envelope.publish.topic;
            (message.id, message.destination.partition_id(topic))
        });
        let intent = Intent {
            since_ms,
            partitions: partitions.collect(),
        };
        let intended = self.term.intend(self.lane, intent).await?;
        planned.retain(|message| intended.contains(&message.id));
        Ok(())
    }

    /// Publishes due delayed messages to their Kafka topics in order, and stops after a transient
    /// failure. Returns the published or dropped messages, and the first such failure.
    async fn append_all(&self, planned: Vec<Planned>) -> (Vec<Finished>, Result<(), PublishError>) {
        let chain = AppendChain::default();
        let mut tickets = Vec::new();
        for one in planned {
            let ticket = self.append(&one, &chain).await;
            let is_last = matches!(
                ticket,
                Err(PublishError::Transient(_) | PublishError::Fenced)
            );
            tickets.push((one, ticket));
            if is_last {
                break;
            }
        }

        let mut finished = Vec::new();
        let mut outcome = Ok(());
        for (Planned { id, envelope, .. }, ticket) in tickets {
            let stored = match ticket {
                Ok(ticket) => ticket.stored().await,
                Err(error) => Err(error),
            };
            match stored {
                Ok(()) => finished.push(Finished::new(id, envelope, None)),
                Err(PublishError::Rejected(why)) => {
                    finished.push(Finished::new(id, envelope, Some(why)));
                }
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        (finished, outcome)
    }

    async fn append(
        &self,
        planned: &Planned,
        chain: &AppendChain,
    ) -> Result<MessageTicket, PublishError> {
        let publisher = self.publisher;
        let envelope = &planned.envelope;
        let destination = &planned.destination;
        let mut publish = envelope.publish.clone();
        publish.retain &= !destination.is_dead_letter();

        let mut to = publisher.partition(destination, &publish.topic)?;
        to.access = to.access.in_chain(Some(chain.clone()));
        let admitted = publisher
            .retained
            .admit(&mut publish, &envelope.client_id, false);
        let mut candidate = admitted.await?;
        // A Sparkplug birth is admitted even without RETAIN, to get a certificate. A dead
        // letter must not get one.
        if destination.is_dead_letter() {
            candidate = None;
        }

        let author = PublishAuthor::of_delayed(envelope);
        let identity = Some(self.term.identity(self.lane, planned.id));
        let append = publisher
            .append_of(&publish, destination, author, identity, Ack::Durable)?
            .with_doubt(planned.doubt);

        let enqueued = publisher.enqueue(&to, append, candidate, None).await?;
        publisher.report_invalid(destination, &envelope.client_id, &publish.topic);
        Ok(MessageTicket(
            enqueued,
            destination.partition_id(&publish.topic),
        ))
    }

    /// Deletes published and dropped delayed messages from `__mqtt_delayed`, and counts each
    /// outcome.
    async fn finish(&self, finished: Vec<Finished>) -> Result<(), PublishError> {
        if finished.is_empty() {
            return Ok(());
        }
        let ids: Vec<Id> = finished.iter().map(|message| message.id).collect();
        let published = finished.iter().filter(|message| message.error.is_none());
        self.term.finish(&ids, published.count()).await?;
        for Finished {
            envelope, error, ..
        } in finished
        {
            if let Some(why) = error {
                let detail = format!("{}: {why}", envelope.publish.topic);
                self.drops
                    .record(Dropped::Delayed, &envelope.client_id, 1, &detail);
            }
        }
        Ok(())
    }
}
