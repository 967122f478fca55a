//! Encodes a retained value again, so that the value can follow the will of a lost node's client.

use mainstem_broker_mapping::{Encode, MessageProperties, QoS, Stored, encode};
use mainstem_broker_mqtt_base::PublishError;
use mainstem_broker_mqtt_retained::RetainedEntry;
use mainstem_broker_mqtt_routes::Stamp;
use mainstem_log::{Ack, Append};
use mainstem_metadata::schemas::OnInvalid;
use mainstem_record::{PartitionId, TimestampMs};

use super::Publisher;

impl Publisher {
    /// Returns the append that repeats `value` in the partition `id`, in the name of the value's
    /// publisher. Returns `None` if the value has expired, or if a newer schema excludes it.
    pub(crate) fn repeat_of(
        &self,
        value: &RetainedEntry,
        id: PartitionId,
    ) -> Result<Option<Append>, PublishError> {
        let message = &value.message;
        // A backlog limit could skip a repeat that had the value's timestamp, so the repeat gets
        // the present time and the rest of the expiry interval.
        let expiry_s = message.seconds_left(&self.core.env.timeline());
        if expiry_s == Some(0) {
            return Ok(None);
        }

        let route = self.router.former_route(id, &value.topic);
        let (topic, via) = route.ok_or_else(|| self.unavailable(id, &"the route has changed"))?;
        let destination = self.destination_in(topic, via, None, Stamp::default());
        let stored = match self.try_payload(&destination, &message.payload, true) {
            Ok(stored) => stored,
            Err(_) if destination.keeps_invalid() => Stored::Bare,
            Err(error) => {
                self.schemas
                    .report(OnInvalid::Reject, &value.publisher, &value.topic, &error);
                return Ok(None);
            }
        };

        let properties = MessageProperties {
            expiry_s,
            ..message.properties.clone()
        };
        let author = message.author.as_deref();
        let repeat = Encode {
            key: destination.key(&value.topic),
            payload: &message.payload,
            qos: message.qos.min(QoS::AtLeastOnce),
            retain: true,
            properties: &properties,
            client_id: &value.publisher,
            user: author.map(|author| &author.user),
            always_names_user: false,
            login_rights: author.and_then(|author| author.login_rights.as_deref()),
            qos2: None,
            age_ms: None,
        };

        let (record, attributes) = encode(self.header_format(), &repeat, stored);
        Ok(Some(Append::Record {
            record,
            attributes,
            timestamp: TimestampMs(self.core.env.wall_ms()),
            qos2: None,
            ack: Ack::Durable,
        }))
    }
}
