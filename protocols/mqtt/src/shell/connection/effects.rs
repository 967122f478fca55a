//! Carries out the machine's effects, and encodes packets into the output.

use mainstem_broker::{Delivery, MountPoint, Rejection};

use super::{Shell, convert, deliver};
use crate::{
    codec::{
        AckKind, DecodeError, EncodeError, PacketId, Properties, ReasonCode, SubAck, UnsubAck,
        packet::PacketType,
    },
    machine::{Effect, InboundPublish, Outgoing, SendPublish},
    shell::{end::End, mount, output::OUTPUT_BYTES_MAX, trace::Describe},
};

// === impl Shell ===

impl Shell<'_> {
    /// Carries out all effects, including any that they cause.
    pub(super) fn carry_out(&mut self) {
        while !self.effects.is_empty() {
            let mut effects = std::mem::take(&mut self.effects);
            for effect in effects.drain(..) {
                if self.end.is_none() {
                    self.effect(effect);
                }
            }
            // The next packet of a burst reuses the memory.
            if self.effects.is_empty() {
                self.effects = effects;
            }
        }
    }

    fn effect(&mut self, effect: Effect<Delivery>) {
        match effect {
            Effect::Publish(publish) if self.link.is_some() => self.link_publish(publish),
            Effect::Publish(publish) => self.queue_publish(publish),
            Effect::InvalidPayload(publish) => self.rejected(Rejection::PayloadFormat, &publish),
            Effect::Release(id) => self.inbound.release(self.session, id),
            Effect::Subscribe(subscribe)
                if mount::has_too_many_filters(self.session, subscribe.subscriptions.len()) =>
            {
                self.end(End::Protocol(mount::TOO_MANY_FILTERS));
            }
            Effect::Unsubscribe(unsubscribe)
                if mount::has_too_many_filters(self.session, unsubscribe.filters.len()) =>
            {
                self.end(End::Protocol(mount::TOO_MANY_FILTERS));
            }
            Effect::Subscribe(subscribe) => {
                self.inbound
                    .subscribe(self.session, &subscribe, self.is_bridge);
            }
            Effect::Unsubscribe(unsubscribe) => {
                self.inbound.unsubscribe(self.session, &unsubscribe);
            }
            Effect::Send(outgoing) => {
                let encoded = outgoing.encode(&self.peer, self.output.tail());
                self.written(kind_of(&outgoing), &outgoing, encoded);
            }
            Effect::Deliver(message) => self.outbound.deliver(message),
            Effect::Received(id) => self.outbound.received(id),
            Effect::Completed(id) => self.outbound.completed(id),
            Effect::Disconnected {
                publish_will,
                session_expiry_secs,
            } => self.end(End::Client {
                publish_will,
                session_expiry_s: session_expiry_secs,
            }),
            Effect::Close(error) => self.end(End::Protocol(error)),
        }
    }

    /// Queues a PUBLISH for the broker.
    pub(super) fn queue_publish(&mut self, publish: InboundPublish) {
        match self.session.mount_point() {
            None => self.inbound.publish(publish, self.deadlines.now),
            Some(mount_point) => self.publish_mounted(mount_point, publish),
        }
    }

    /// Queues a PUBLISH under its full topic, or rejects it if that is too long.
    fn publish_mounted(&mut self, mount_point: &MountPoint, mut publish: InboundPublish) {
        if mount::add_prefix(mount_point, &mut publish).is_some() {
            return self.inbound.publish(publish, self.deadlines.now);
        }
        self.rejected(Rejection::TopicNameInvalid, &publish);
        if let Some(receipt) = publish.receipt {
            let outcome = self.outcome_of(Rejection::TopicNameInvalid, &publish);
            self.machine.published(receipt, outcome, &mut self.effects);
        }
    }

    pub(super) fn suback(
        &mut self,
        packet_id: PacketId,
        granted: &[Result<mainstem_broker::QoS, u8>],
    ) {
        let reason = |granted: &Result<mainstem_broker::QoS, u8>| match granted {
            Ok(qos) => ReasonCode(convert::qos_down(*qos).bits()),
            Err(code) => ReasonCode(*code),
        };
        let suback = SubAck {
            packet_id,
            reasons: granted.iter().map(reason).collect(),
            properties: Properties::EMPTY,
        };
        let encoded = suback.encode(&self.peer, self.output.tail());
        self.written(PacketType::SubAck, &suback, encoded);
    }

    pub(super) fn unsuback(&mut self, packet_id: PacketId, existed: &[bool]) {
        let reason = |existed: &bool| {
            if *existed {
                ReasonCode::SUCCESS
            } else {
                ReasonCode::NO_SUBSCRIPTION_EXISTED
            }
        };
        let unsuback = UnsubAck {
            packet_id,
            reasons: existed.iter().map(reason).collect(),
            properties: Properties::EMPTY,
        };
        let encoded = unsuback.encode(&self.peer, self.output.tail());
        self.written(PacketType::UnsubAck, &unsuback, encoded);
    }

    /// Counts and traces an encoded response. A response that is too large for the client ends the
    /// connection, because the client would otherwise wait for it forever.
    pub(super) fn written(
        &mut self,
        kind: PacketType,
        packet: &impl Describe,
        encoded: Result<(), EncodeError>,
    ) {
        match encoded {
            // The response will be discarded.
            _ if self.deadlines.has_write_failed() => {}
            Ok(()) => {
                self.output.end_packet();
                self.context.metrics.sent(kind);
                self.tap().sent(packet);
            }
            Err(EncodeError::NotInVersion) => {}
            Err(EncodeError::TooLarge { .. }) => {
                let reason = ReasonCode::PACKET_TOO_LARGE;
                let what = "response exceeds the client's maximum packet size";
                self.end(End::Protocol(DecodeError::new(reason, what)));
            }
        }
    }

    pub(super) fn write(&mut self, message: &SendPublish<Delivery>) {
        let env = &self.context.env;
        let aliases = self.aliases.as_deref_mut();
        let mount_point = self.session.mount_point();
        let image_for_link = self.link.as_ref().map(|_| self.context.broker.image());
        match deliver::write(
            message,
            &self.peer,
            mount_point,
            aliases,
            image_for_link.as_deref(),
            env,
            &mut self.output,
        ) {
            Ok(()) => {
                self.reply_limit = self.output.len() + OUTPUT_BYTES_MAX;
                let metrics = &self.context.metrics;
                metrics.sent(PacketType::Publish);
                metrics.fetched(message.delivery.message.payload.len());
                self.tap().sent(message);
            }
            Err(unsent) => self.drop_unsent(message, unsent),
        }
    }

    /// Reports a message that cannot be sent to this client, and ends the message's exchange.
    #[cold]
    fn drop_unsent(&mut self, message: &SendPublish<Delivery>, unsent: deliver::Unsent) {
        self.context.metrics.unsent(unsent.label());
        self.tap().unsent(message, unsent.label());
        tracing::warn!(
            client_id = %self.session.client_id(),
            reason = unsent.label(),
            topic = message.delivery.message.topic.as_str(),
            "dropped message for mqtt subscriber"
        );

        if let Some(id) = message.packet_id {
            self.machine.abandon(id, &mut self.effects);
            self.carry_out();
        }
    }
}

fn kind_of(outgoing: &Outgoing) -> PacketType {
    match outgoing {
        Outgoing::Ack(AckKind::PubAck, _) => PacketType::PubAck,
        Outgoing::Ack(AckKind::PubRec, _) => PacketType::PubRec,
        Outgoing::Ack(AckKind::PubRel, _) => PacketType::PubRel,
        Outgoing::Ack(AckKind::PubComp, _) => PacketType::PubComp,
        Outgoing::PingResp => PacketType::PingResp,
    }
}
