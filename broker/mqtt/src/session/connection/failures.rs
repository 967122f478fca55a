//! Reports a client's denied and invalid publishes to its trace and to the list of troubled devices.
//! The client itself may never learn of them, as at QoS 0 or for a dead letter.

use mainstem_admin_types::mqtt::EventKind;
use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::{Publish, Rejection};
use mainstem_config::V3Rejection;

use super::handle::Session;
use crate::{
    Traced,
    incidents::{FailedPublish, NAMED_BYTES_MAX},
    publish::Destination,
};

fn cause_of(rejection: Rejection) -> &'static str {
    match rejection {
        Rejection::Property => "one of its properties has a control character",
        Rejection::NotAuthorized => "it was denied: the ACLs forbid it, or the topic is closed",
        Rejection::TopicNameInvalid => "its topic name is invalid",
        Rejection::TooLarge => "it is too large",
        Rejection::Quota => "it exceeds a limit of the broker",
        Rejection::PayloadFormat => "its payload does not fit the schema, or is invalid UTF-8",
    }
}

impl Session {
    /// Whether a rejected publish is acknowledged as if it were stored, as `mqtt.v3.refusal` may
    /// ask for MQTT 3.
    #[cold]
    pub fn hides_rejection(&self, rejection: Rejection, topic: &str) -> bool {
        if self.is_v5 {
            return false;
        }

        match self.connections.core.config.mqtt.v3_refusal {
            V3Rejection::Disconnect => false,
            V3Rejection::AckAndDrop => true,
            V3Rejection::DropDenied => {
                rejection == Rejection::NotAuthorized && !self.is_closed_topic(rejection, topic)
            }
        }
    }

    /// Whether a publish was rejected because of the `mqtt.access` of its Kafka topic.
    fn is_closed_topic(&self, rejection: Rejection, topic: &str) -> bool {
        rejection == Rejection::NotAuthorized
            && self.connections.router.is_rejected_by_access(topic)
    }

    /// Reports a rejected publish to operators.
    #[cold]
    pub fn note_rejected_publish(&self, rejection: Rejection, topic: &str, qos: QoS) {
        if !self.is_v5 && qos > QoS::AtMostOnce && !self.hides_rejection(rejection, topic) {
            // The rejection closes the connection, so no later publish succeeds.
            self.counters.failures.exhaust();
        }

        let cause = if self.is_closed_topic(rejection, topic) {
            "it was denied: the config mqtt.access of its Kafka topic does not allow writing"
        } else {
            cause_of(rejection)
        };
        self.note_failure(topic, cause);
        self.trace_failure(rejection.label(), cause, |traced| {
            traced.field("topic", topic);
        });
    }

    /// Reports a publish that is stored although it does not fit the schema.
    #[cold]
    pub(super) fn note_invalid_publish(&self, publish: &Publish, destination: &Destination) {
        let cause = if destination.is_dead_letter() {
            "its payload does not fit the schema, and became a dead letter"
        } else {
            "its payload does not fit the schema"
        };
        self.note_failure(&publish.topic, cause);
        self.trace_schema_error(publish, destination, cause);
    }

    /// Traces the schema's error, if the payload has one.
    #[cold]
    pub(super) fn trace_schema_error(&self, publish: &Publish, of: &Destination, cause: &str) {
        let Some(error) = of.schema_error() else {
            return;
        };
        self.trace_failure("schema", cause, |traced| {
            // The error may quote the payload. A property is shown only together with the payload.
            traced.message(&publish.topic, &publish.payload);
            traced.property("error", error);
        });
    }

    /// Extends the failure of this connection, if it has one, to the connection's end at `at_ms`.
    pub(super) fn prolong_failure(&self, at_ms: i64) {
        let incidents = &self.connections.sessions.incidents;
        if self.counters.failures.is_failing()
            && let Some(failure) = incidents.failure(self.client_id())
        {
            let failure = FailedPublish { at_ms, ..failure };
            incidents.note_failure(&self.entry.client_id, self.user_key(), failure);
        }
    }

    fn note_failure(&self, topic: &str, cause: &'static str) {
        self.counters.failures.note_failure();
        if self.counters.failures.is_failing() {
            let named = Some(topic).filter(|topic| topic.len() <= NAMED_BYTES_MAX);
            let failure = FailedPublish {
                at_ms: self.connections.core.env.wall_ms(),
                topic: named.unwrap_or_default().to_owned(),
                cause: cause.into(),
            };
            let incidents = &self.connections.sessions.incidents;
            incidents.note_failure(&self.entry.client_id, self.user_key(), failure);
        }
    }

    /// Records an event of a kind that every release can read. The event names no packet, because
    /// the trace already has the PUBLISH.
    fn trace_failure(&self, reason: &str, cause: &str, describe: impl FnOnce(&mut Traced)) {
        let tracer = &self.connections.tracer;
        if tracer.follows(self.client_id()) {
            let mut traced = Traced::default();
            traced.field("reason", reason);
            traced.field("cause", format_args!("the publish failed because {cause}"));
            describe(&mut traced);
            let address = self.entry.state.lock().caller().address;
            tracer.record(self.client_id(), address, EventKind::Received, traced);
        }
    }
}
