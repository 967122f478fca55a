//! Decodes retained messages, and encodes a message to publish, by their topic's schema.

use mainstem_admin_types::{
    common::{Binary, Error},
    operator::{Decoded, Encoding},
};
use mainstem_broker_core::Caller;
use mainstem_broker_mapping::sparkplug::birth_of;
use mainstem_sparkplug::{Birth, Topic};

use super::{
    decoder::{Decoder, Framing, Stored},
    payload,
    view::decoded,
};
use crate::Operator;

impl Operator {
    /// Decodes the retained message of `topic`, whose payload the caller has been shown as
    /// `start`. Returns `None` if the payload is not binary, or if the message has been replaced.
    pub async fn decode_retained(
        &self,
        caller: &Caller,
        topic: &str,
        start: &Binary,
        bytes_max: usize,
    ) -> Option<Decoded> {
        if matches!(start, Binary::Text(text) if text.starts_with("{\"")) {
            return None;
        }

        let record = self
            .0
            .broker
            .mqtt()
            .admin()
            .retained_record(caller, topic)
            .await
            .ok()?;
        if !record
            .message
            .payload
            .starts_with(&start.clone().into_bytes()?)
        {
            return None;
        }

        // A birth names its own metrics, and Sparkplug retains no other message.
        let birth = Topic::parse(birth_of(topic).unwrap_or(topic)).map(|_| Birth::default());
        let decoder = Decoder::new(Encoding::All, self.schema_versions(record.partition.topic));

        let permit = self.0.turns.take_for_message().await;
        let decode = move || {
            let _permit = permit;
            let stored = Stored {
                value: &record.message.payload,
                framing: Framing::Bare,
                birth: birth.as_ref(),
            };
            let (encoding, value) = decoder.decode(stored)?;
            decoded(Encoding::All, encoding, &value, bytes_max)
        };
        self.core().env.blocking("decode a payload", decode).await?
    }

    /// Encodes JSON as a bare payload, by the newest schema of the Kafka topic that stores `topic`.
    ///
    /// # Errors
    /// [`Error::Denied`] unless the caller may publish there, or [`Error::Invalid`].
    pub async fn encode(
        &self,
        caller: &Caller,
        topic: &str,
        json: String,
    ) -> Result<Vec<u8>, Error> {
        let stored_in = self.0.broker.mqtt().admin().destination(caller, topic)?;
        let newest = stored_in.and_then(|id| self.schema_versions(id).into_iter().next());
        let Some((_, schema)) = newest else {
            let text = "the Kafka topic of this message has no schema; see `mainstem schema set`";
            return Err(Error::Invalid(text.to_owned()));
        };
        if json.len() > payload::BYTES_MAX {
            return Err(Error::Invalid(
                "JSON to encode may have at most 256 KiB".to_owned(),
            ));
        }

        let permit = self.0.turns.take_for_message().await;
        let encode = move || {
            let _permit = permit;
            let value = serde_json::from_str(&json)
                .map_err(|error| format!("the payload is not JSON: {error}"))?;
            schema
                .encode(&value)
                .map_err(|error| format!("the JSON does not fit the schema: {error}"))
        };
        self.core()
            .env
            .blocking("encode a payload", encode)
            .await
            .ok_or_else(|| Error::Unavailable("the node is stopping".to_owned()))?
            .map_err(Error::Invalid)
    }
}
