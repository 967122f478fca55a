//! The inbound half of the machine: the client's PUBLISH and PUBREL packets, and the broker's
//! results for them.

use std::collections::{BTreeMap, VecDeque};

use super::{Effect, InboundPublish, Options, Outgoing, PUBLISH_REJECTED, Receipt, ack};
use crate::codec::{
    Ack, AckKind, DecodeError, PacketId, PropertyId, Publish, QoS, ReasonCode, TopicName, Version,
};

/// The maximum number of publishes that may wait for the broker, if the client's version has no
/// Receive Maximum and the shell keeps reading despite [`super::Machine::wants_publish`].
const UNANSWERED_MAX: usize = 65_535;

/// The state of one of the client's QoS 2 packet identifiers.
#[derive(Debug)]
struct Exchange {
    phase: ExchangePhase,
    /// Whether the exchange counts against the Receive Maximum. False if only an earlier connection
    /// saw the PUBLISH, because the quota restarts with each connection (4.9).
    counted: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum ExchangePhase {
    /// The exchange was opened by an earlier connection. Only the broker knows whether the record
    /// was stored, and so whether PUBREC may be sent. A repeated PUBLISH therefore goes to the
    /// broker again, under the same identity.
    Resumed,
    /// The broker is storing the message. PUBREC is not yet sent.
    Publishing,
    /// PUBREC was sent.
    Received {
        /// Whether a second PUBREC is queued. One is enough for any number of repeats.
        repeat_waits: bool,
    },
    /// PUBREL has arrived, and the broker is making the release durable.
    Releasing,
}

/// An acknowledgement that waits for the broker's result, or for earlier acknowledgements.
#[derive(Debug)]
struct PendingAck {
    kind: PendingAckKind,
    id: PacketId,
    outcome: Option<Result<(), ReasonCode>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PendingAckKind {
    /// The PUBACK for a QoS 1 PUBLISH.
    AtLeastOnce,
    /// The first PUBREC for a QoS 2 PUBLISH.
    ExactlyOnce,
    /// A second PUBREC, for a repeated PUBLISH.
    Again,
}

#[derive(Debug)]
pub(super) struct Inbound {
    version: Version,
    receive_maximum: usize,
    awaiting_rel_max: usize,
    /// The number of publishes that count against the Receive Maximum.
    quota_used: usize,
    exchanges: BTreeMap<PacketId, Exchange>,
    /// The pending acknowledgements, in the order of the PUBLISH packets.
    waiting: VecDeque<PendingAck>,
    /// The number of entries in `waiting` that are [`PendingAckKind::ExactlyOnce`].
    waiting_qos2: u32,
    /// The number of exchanges in [`ExchangePhase::Releasing`].
    releasing: u32,
    /// The receipt of the first entry of `waiting`.
    first_receipt: u64,
    /// The topic of each alias, at index `alias - 1`. Grows to the highest alias used.
    aliases: Vec<Option<TopicName>>,
}

impl Exchange {
    /// Whether the client may have got PUBREC, and its PUBREL has not been handled.
    fn awaits_pubrel(&self) -> bool {
        matches!(
            self.phase,
            ExchangePhase::Resumed | ExchangePhase::Received { .. }
        )
    }
}

impl Inbound {
    pub(super) fn new(
        options: &Options,
        unreleased_ids: impl IntoIterator<Item = PacketId>,
    ) -> Self {
        let resumed = || Exchange {
            phase: ExchangePhase::Resumed,
            counted: false,
        };
        let receive_maximum = usize::from(options.receive_maximum.max(1));
        Self {
            version: options.version,
            receive_maximum,
            awaiting_rel_max: options.awaiting_rel_max.max(receive_maximum),
            quota_used: 0,
            exchanges: unreleased_ids
                .into_iter()
                .map(|id| (id, resumed()))
                .collect(),
            waiting: VecDeque::new(),
            waiting_qos2: 0,
            releasing: 0,
            first_receipt: 0,
            aliases: Vec::new(),
        }
    }

    /// Whether a window is full, and a pending result from the broker may open it.
    pub(super) fn is_waiting_for_broker(&self, options: &Options) -> bool {
        let is_full = self.waiting.len() >= self.receive_maximum
            || self.waiting_qos2 as usize >= options.qos2_unanswered_max
            || self.exchanges.len() >= self.awaiting_rel_max
            || (self.version.is_v5() && self.quota_used >= self.receive_maximum);
        is_full && (!self.waiting.is_empty() || self.releasing > 0)
    }

    pub(super) fn awaits_pubrel(&self, id: PacketId) -> bool {
        self.exchanges.get(&id).is_some_and(Exchange::awaits_pubrel)
    }

    pub(super) fn awaits_any_pubrel(&self) -> bool {
        self.exchanges.values().any(Exchange::awaits_pubrel)
    }

    pub(super) fn open(&self) -> usize {
        let at_least_once = self
            .waiting
            .iter()
            .filter(|waiting| waiting.kind == PendingAckKind::AtLeastOnce)
            .count();
        at_least_once + self.exchanges.len()
    }

    /// Passes a client's PUBLISH to the broker, and reserves its place in the order of the
    /// acknowledgements.
    pub(super) fn publish<D>(
        &mut self,
        options: &Options,
        publish: Publish,
        effects: &mut Vec<Effect<D>>,
    ) -> Result<(), DecodeError> {
        let topic = self.resolve_topic(options, &publish)?;
        let Some(id) = publish.packet_id else {
            return publish_qos0(options, topic, publish, effects);
        };

        let kind = if publish.qos == QoS::ExactlyOnce {
            if self.is_repeat(id) {
                return self.publish_again(id, effects);
            }
            self.open_exchange(id)?;
            PendingAckKind::ExactlyOnce
        } else {
            self.take_quota()?;
            PendingAckKind::AtLeastOnce
        };
        let receipt = self.queue_ack(kind, id);

        if has_invalid_payload(options, &publish) {
            let invalid = to_inbound_publish(topic, publish, Some(receipt));
            effects.push(Effect::InvalidPayload(invalid));
            let rejection = Err(ReasonCode::PAYLOAD_FORMAT_INVALID);
            return self.published(receipt, rejection, effects);
        }

        effects.push(Effect::Publish(to_inbound_publish(
            topic,
            publish,
            Some(receipt),
        )));
        Ok(())
    }

    /// Whether a QoS 2 PUBLISH repeats one that must not reach the broker again.
    fn is_repeat(&self, id: PacketId) -> bool {
        self.exchanges
            .get(&id)
            .is_some_and(|exchange| exchange.phase != ExchangePhase::Resumed)
    }

    /// Opens the exchange of a QoS 2 PUBLISH, or continues one that an earlier connection opened.
    fn open_exchange(&mut self, id: PacketId) -> Result<(), DecodeError> {
        self.take_quota()?;
        if self.exchanges.len() >= self.awaiting_rel_max && !self.exchanges.contains_key(&id) {
            let reason = ReasonCode::QUOTA_EXCEEDED;
            return Err(DecodeError::new(
                reason,
                "too many QoS 2 messages awaiting PUBREL",
            ));
        }

        let exchange = Exchange {
            phase: ExchangePhase::Publishing,
            counted: true,
        };
        self.exchanges.insert(id, exchange);
        self.waiting_qos2 += 1;
        Ok(())
    }

    /// Queues an acknowledgement, and returns the receipt under which it awaits the broker's result.
    #[inline]
    fn queue_ack(&mut self, kind: PendingAckKind, id: PacketId) -> Receipt {
        let receipt = Receipt(self.first_receipt + self.waiting.len() as u64);
        self.waiting.push_back(PendingAck {
            kind,
            id,
            outcome: None,
        });
        receipt
    }

    /// Counts a publish against the Receive Maximum. Only version 5 clients know that limit, so
    /// older clients are held to `UNANSWERED_MAX` instead.
    fn take_quota(&mut self) -> Result<(), DecodeError> {
        let full = if self.version.is_v5() {
            self.quota_used >= self.receive_maximum
        } else {
            self.waiting.len() >= UNANSWERED_MAX
        };
        if full {
            let reason = ReasonCode::RECEIVE_MAXIMUM_EXCEEDED;
            return Err(DecodeError::new(reason, "Receive Maximum exceeded"));
        }
        self.quota_used += 1;
        Ok(())
    }

    /// Handles a repeated PUBLISH of an open exchange, which must not reach the broker again
    /// (4.3.3).
    fn publish_again<D>(
        &mut self,
        id: PacketId,
        effects: &mut Vec<Effect<D>>,
    ) -> Result<(), DecodeError> {
        let counted = self
            .exchanges
            .get(&id)
            .is_some_and(|exchange| exchange.counted);
        if !counted {
            self.take_quota()?;
        }

        let Some(exchange) = self.exchanges.get_mut(&id) else {
            return Ok(());
        };
        exchange.counted = true;
        match exchange.phase {
            // A PUBREC is already pending, and answers this repeat too.
            ExchangePhase::Resumed
            | ExchangePhase::Publishing
            | ExchangePhase::Received { repeat_waits: true } => Ok(()),
            ExchangePhase::Received {
                repeat_waits: false,
            } => {
                exchange.phase = ExchangePhase::Received { repeat_waits: true };
                let kind = PendingAckKind::Again;
                self.waiting.push_back(PendingAck {
                    kind,
                    id,
                    outcome: Some(Ok(())),
                });
                self.answer_in_order(effects)
            }
            ExchangePhase::Releasing => Err(DecodeError::protocol(
                "PUBLISH reuses a packet identifier between PUBREL and PUBCOMP",
            )),
        }
    }

    fn resolve_topic(
        &mut self,
        options: &Options,
        publish: &Publish,
    ) -> Result<TopicName, DecodeError> {
        let Some(alias) = publish.topic_alias() else {
            return publish.topic.clone().ok_or(DecodeError::protocol(
                "PUBLISH has neither a topic name nor a topic alias",
            ));
        };
        if alias.get() > options.topic_alias_maximum {
            let reason = ReasonCode::TOPIC_ALIAS_INVALID;
            return Err(DecodeError::new(
                reason,
                "topic alias exceeds the Topic Alias Maximum",
            ));
        }

        let at = usize::from(alias.get() - 1);
        if let Some(topic) = &publish.topic {
            if self.aliases.len() <= at {
                self.aliases.resize(at + 1, None);
            }
            if let Some(slot) = self.aliases.get_mut(at)
                && slot.as_ref() != Some(topic)
            {
                // The topic is copied, or each alias would keep a frame alive.
                *slot = Some(topic.detached());
            }
            return Ok(topic.clone());
        }

        self.aliases
            .get(at)
            .cloned()
            .flatten()
            .ok_or(DecodeError::protocol("unknown topic alias"))
    }

    pub(super) fn aliased_topic(&self, publish: &Publish) -> Option<&TopicName> {
        let at = usize::from(publish.topic_alias()?.get() - 1);
        self.aliases.get(at)?.as_ref()
    }

    pub(super) fn published<D>(
        &mut self,
        receipt: Receipt,
        outcome: Result<(), ReasonCode>,
        effects: &mut Vec<Effect<D>>,
    ) -> Result<(), DecodeError> {
        let waiting = receipt
            .0
            .checked_sub(self.first_receipt)
            .and_then(|at| usize::try_from(at).ok())
            .and_then(|at| self.waiting.get_mut(at));
        if let Some(waiting) = waiting
            && waiting.outcome.is_none()
        {
            waiting.outcome = Some(outcome);
        }
        self.answer_in_order(effects)
    }

    /// Sends the acknowledgements at the front of the queue whose results are known.
    fn answer_in_order<D>(&mut self, effects: &mut Vec<Effect<D>>) -> Result<(), DecodeError> {
        while let Some(&PendingAck {
            kind,
            id,
            outcome: Some(outcome),
        }) = self.waiting.front()
        {
            self.waiting.pop_front();
            self.first_receipt += 1;

            let answer = Ack::of_publish(id, outcome.err().unwrap_or(ReasonCode::SUCCESS));
            // MQTT 3 has no negative acknowledgement.
            if outcome.is_err() && !self.version.is_v5() {
                return Err(DecodeError::new(answer.reason, PUBLISH_REJECTED));
            }

            match kind {
                PendingAckKind::AtLeastOnce => {
                    self.quota_used = self.quota_used.saturating_sub(1);
                    effects.push(Effect::Send(Outgoing::Ack(AckKind::PubAck, answer)));
                }
                PendingAckKind::ExactlyOnce => {
                    self.waiting_qos2 -= 1;
                    if outcome.is_err() {
                        self.end(id);
                    } else if let Some(exchange) = self.exchanges.get_mut(&id) {
                        exchange.phase = ExchangePhase::Received {
                            repeat_waits: false,
                        };
                    }
                    effects.push(Effect::Send(Outgoing::Ack(AckKind::PubRec, answer)));
                }
                PendingAckKind::Again => self.answer_again(id, effects),
            }
        }
        Ok(())
    }

    /// Repeats a PUBREC, unless a PUBREL has meanwhile shown that the client has the first one.
    fn answer_again<D>(&mut self, id: PacketId, effects: &mut Vec<Effect<D>>) {
        if let Some(exchange) = self.exchanges.get_mut(&id)
            && exchange.phase == (ExchangePhase::Received { repeat_waits: true })
        {
            exchange.phase = ExchangePhase::Received {
                repeat_waits: false,
            };
            effects.push(ack(AckKind::PubRec, id, ReasonCode::SUCCESS));
        }
    }

    fn end(&mut self, id: PacketId) {
        if let Some(exchange) = self.exchanges.remove(&id)
            && exchange.counted
        {
            self.quota_used = self.quota_used.saturating_sub(1);
        }
    }

    pub(super) fn pub_rel<D>(
        &mut self,
        id: PacketId,
        effects: &mut Vec<Effect<D>>,
    ) -> Result<(), DecodeError> {
        match self.exchanges.get_mut(&id) {
            None => {
                effects.push(ack(AckKind::PubComp, id, ReasonCode::PACKET_ID_NOT_FOUND));
                Ok(())
            }
            Some(exchange) => match exchange.phase {
                ExchangePhase::Publishing => Err(DecodeError::protocol("PUBREL before PUBREC")),
                // The client has received PUBREC, on this connection or an earlier one.
                ExchangePhase::Resumed | ExchangePhase::Received { .. } => {
                    exchange.phase = ExchangePhase::Releasing;
                    self.releasing += 1;
                    effects.push(Effect::Release(id));
                    Ok(())
                }
                // The PUBCOMP is already pending.
                ExchangePhase::Releasing => Ok(()),
            },
        }
    }

    pub(super) fn released<D>(&mut self, id: PacketId, known: bool, effects: &mut Vec<Effect<D>>) {
        let releasing = self
            .exchanges
            .get(&id)
            .is_some_and(|exchange| exchange.phase == ExchangePhase::Releasing);
        if releasing {
            self.releasing -= 1;
            self.end(id);
            let reason = if known {
                ReasonCode::SUCCESS
            } else {
                ReasonCode::PACKET_ID_NOT_FOUND
            };
            effects.push(ack(AckKind::PubComp, id, reason));
        }
    }
}

/// Passes a QoS 0 PUBLISH to the broker. No acknowledgement can report an invalid payload, so such
/// a payload ends the connection.
#[inline]
fn publish_qos0<D>(
    options: &Options,
    topic: TopicName,
    publish: Publish,
    effects: &mut Vec<Effect<D>>,
) -> Result<(), DecodeError> {
    if has_invalid_payload(options, &publish) {
        let reason = ReasonCode::PAYLOAD_FORMAT_INVALID;
        return Err(DecodeError::new(
            reason,
            "payload format invalid: not valid UTF-8",
        ));
    }

    effects.push(Effect::Publish(to_inbound_publish(topic, publish, None)));
    Ok(())
}

#[inline]
fn has_invalid_payload(options: &Options, publish: &Publish) -> bool {
    options.payload_format_checked && !publish.is_payload_format_kept()
}

fn to_inbound_publish(
    topic: TopicName,
    publish: Publish,
    receipt: Option<Receipt>,
) -> InboundPublish {
    InboundPublish {
        topic,
        payload: publish.payload,
        qos: publish.qos,
        retain: publish.retain,
        dup: publish.dup,
        packet_id: publish.packet_id,
        properties: publish.properties.without(PropertyId::TopicAlias.bit()),
        receipt,
        origin: None,
    }
}
