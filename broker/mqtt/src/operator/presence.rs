//! Looks up the last presence record of a client, which is the retained message of the client's
//! presence topic.

use std::time::Duration;

use mainstem_admin_types::{common::Error, mqtt::Presence};
use mainstem_broker_core::Caller;
use mainstem_broker_mapping::presence;
use mainstem_env::BoxFuture;

use super::{MqttAdmin, check_client_id};
use crate::limits::APPLY_WAIT;

const MISSING: &str = "this client id has no presence record";
const BEHIND: &str = "mqtt.presence is behind or unavailable, so this client id may have a record";
/// The first pause between two polls for a client's presence record that may still be in flight.
/// The pause doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

impl MqttAdmin {
    /// Returns the last record of a client in `mqtt.presence`, if `caller` may read the record as a
    /// subscriber.
    ///
    /// # Errors
    /// As [`MqttAdmin::retained_message`]. [`Error::NotFound`] only if no stored event is left to be copied.
    pub fn presence<'a>(
        &'a self,
        caller: &'a Caller,
        client_id: &'a str,
    ) -> BoxFuture<'a, Result<Presence, Error>> {
        Box::pin(async move {
            check_client_id(client_id)?;
            if self.0.core.image().presence_topic().is_none() {
                let text = "presence is off; set mqtt.presence.enable";
                return Err(Error::NotFound(text.to_owned()));
            }
            let mut name = String::new();
            if !presence::write_name(client_id, &mut name) {
                let text = "this client id is too long for an MQTT topic; read mqtt.presence";
                return Err(Error::Invalid(text.to_owned()));
            }
            if let Some(record) = self.retained_presence(caller, &name).await? {
                return Ok(record);
            }
            let awaited = Box::pin(self.await_presence(caller, client_id, &name));
            let awaited = self.0.core.env.timeout(APPLY_WAIT, awaited).await;
            awaited.unwrap_or_else(|_| Err(Error::Unavailable(BEHIND.to_owned())))
        })
    }

    /// Polls for a client's presence record. Fails with `NotFound` once all presence events stored
    /// so far have reached `mqtt.presence` and the retained index, and the client still has no
    /// record.
    async fn await_presence(
        &self,
        caller: &Caller,
        client_id: &str,
        name: &str,
    ) -> Result<Presence, Error> {
        let parts = &self.0;
        let mut pause = PAUSE_MIN;
        let end = parts.presence.events_end(client_id).await;
        let (index, end) = end.ok_or_else(|| Error::Unavailable(BEHIND.to_owned()))?;
        loop {
            let is_complete =
                parts.presence.has_copied(index, end) && parts.starts.join_retained(&[name]).await;
            match self.retained_presence(caller, name).await? {
                Some(record) => return Ok(record),
                None if is_complete => return Err(Error::NotFound(MISSING.to_owned())),
                None => parts.core.env.sleep(pause).await,
            }
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    async fn retained_presence(
        &self,
        caller: &Caller,
        name: &str,
    ) -> Result<Option<Presence>, Error> {
        let payload = match self.retained_message(caller, name).await {
            Err(Error::NotFound(_)) => None,
            found => found?.payload.into_bytes(),
        };
        Ok(payload.and_then(|json| Presence::from_json(&json)))
    }
}
