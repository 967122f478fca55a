//! A publish to `$delayed/SECONDS/TOPIC` passes the checks of TOPIC, and is appended to `__mqtt_delayed`.

use mainstem_broker_core::Caller;
use mainstem_broker_mqtt_base::{Publish, PublishError};
use mainstem_broker_mqtt_delayed::{Envelope, Submitter};
use mainstem_broker_security::{MqttRights, PublishKind};
use mainstem_log::{Ack, Append, Qos2Id};
use mainstem_metadata::schemas::OnInvalid;

use super::{Destination, PublishAuthor, Publisher, check::Check};

impl<'a> PublishAuthor<'a> {
    pub(super) fn of_delayed(envelope: &'a Envelope) -> Self {
        Self {
            client_id: &envelope.client_id,
            user: envelope.user.as_ref(),
            login_rights: envelope.note.as_ref(),
        }
    }
}

impl Publisher {
    /// Returns the partition of `__mqtt_delayed` that stores a publish to `$delayed/SECONDS/TOPIC`.
    /// `rights` must allow TOPIC, whose Kafka topic is decided now.
    pub(crate) async fn delayed_destination(
        &self,
        caller: &Caller,
        name: &str,
        rights: Option<&MqttRights>,
    ) -> Result<Destination, PublishError> {
        let delayed = &self.delayed;
        let client_id = &*caller.client_id;
        let (target, _) = delayed.schedule_for(client_id, name)?;
        self.check_topic(target)?;
        let routed = self.router.stamped_route(client_id, target, rights);
        let (topic, _, stamp) = routed.await?;
        let (record, index) = delayed.partition_for(target).await?;
        let mut destination = Destination::delayed(record, index, stamp);
        // Every message is checked when it is due, but only now can its client get a rejection.
        if let Check::Pending(schema) = self.check_for(topic.id)
            && schema.settings().on_invalid == OnInvalid::Reject
        {
            destination.check = Check::Pending(schema);
        }
        Ok(destination)
    }

    /// Encodes a `$delayed` publish as an append to `__mqtt_delayed`. Fails if the message exceeds
    /// a limit on delayed messages, or is too large for the target topic.
    pub(crate) fn delayed_append(
        &self,
        publish: &Publish,
        from: &Submitter<'_>,
        empty_is_tombstone: bool,
    ) -> Result<Append, PublishError> {
        let (target, due_ms) = self.delayed.schedule_for(from.client_id, &publish.topic)?;
        let kind = PublishKind::new(publish.qos, publish.retain);
        let envelope = Envelope {
            note: from
                .rights
                .and_then(|rights| rights.retained_note(target, kind)),
            publish: Publish {
                topic: target.to_owned(),
                ..publish.clone()
            },
            empty_is_tombstone: publish.payload.is_empty() && empty_is_tombstone,
            client_id: from.client_id.into(),
            address: from.address,
            accepted_ms: self.delayed.accepted_ms(&publish.topic, due_ms),
            user: self
                .rules
                .as_ref()
                .map(|rules| rules.author_of(from.user).clone()),
        };

        self.check_fits(&envelope)?;
        self.delayed.accept(&envelope, due_ms, from)
    }

    /// Rejects a message now if the target topic would reject it as too large when due.
    fn check_fits(&self, envelope: &Envelope) -> Result<(), PublishError> {
        let publish = &envelope.publish;
        let author = PublishAuthor::of_delayed(envelope);
        let Some(mut destination) = self.known_destination(&publish.topic) else {
            return Ok(());
        };
        // The size includes the prefix of the newest version.
        if let Check::Pending(schema) = &destination.check {
            destination.check = Check::Fits(schema.clone(), 0);
        }
        let identity = Qos2Id {
            session: [0; 16],
            epoch: 0,
            sequence: 0,
        };
        let append = self.append_of(publish, &destination, author, Some(identity), Ack::None);
        append.map(drop)
    }
}
