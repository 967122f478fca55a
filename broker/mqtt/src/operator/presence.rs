//! The last presence record of a client, which is its retained message.

use mainstem_broker_core::{Caller, query::common::Error};
use mainstem_broker_mapping::presence;
use mainstem_env::BoxFuture;

use super::{MqttAdmin, api::Presence, check_client_id};

const MISSING: &str = "no presence record of this client id is retained";

impl MqttAdmin {
    /// The last record of a client in `mqtt.presence`, if `caller` may read it as a subscriber.
    ///
    /// # Errors
    /// As [`MqttAdmin::retained_message`].
    pub fn presence<'a>(
        &'a self,
        caller: &'a Caller,
        client_id: &'a str,
    ) -> BoxFuture<'a, Result<Presence, Error>> {
        Box::pin(async move {
            check_client_id(client_id)?;
            if self.0.hub.core.image().presence_topic().is_none() {
                let text = "presence is off; set mqtt.presence.enable";
                return Err(Error::NotFound(text.to_owned()));
            }
            let mut name = String::new();
            if !presence::write_name(client_id, &mut name) {
                let text = "this client id is too long for an MQTT topic; read mqtt.presence";
                return Err(Error::Invalid(text.to_owned()));
            }
            let payload = match self.retained_message(caller, &name).await {
                Err(Error::NotFound(_)) => None,
                found => found?.payload.into_bytes(),
            };
            let record = payload.and_then(|json| Presence::from_json(&json));
            record.ok_or_else(|| Error::NotFound(MISSING.to_owned()))
        })
    }
}
