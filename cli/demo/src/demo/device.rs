//! The MQTT client of one device. A device publishes readings, keeps a retained status, and obeys
//! commands.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use mainstem_env::Env;
use mainstem_links::client::{ClientError, MqttClient, MqttEvent, MqttSession};
use serde::Deserialize;

use super::{
    Demo,
    fleet::{Device, SENSORS},
};

const OFFLINE_STATUS: Bytes = Bytes::from_static(br#"{"online":false}"#);
/// The most degrees that a command adds or takes away.
const HEAT_MAX: f64 = 100.0;
/// The time in which the heat of a command falls to a third.
const COOLING: Duration = Duration::from_secs(20);

/// The only command that changes the readings.
#[derive(Deserialize)]
struct HeatCommand {
    heat: f64,
}

pub(super) struct DeviceClient {
    env: Env,
    device: Device,
    client: MqttClient,
    /// The number of commands on this connection.
    commands: u64,
    /// The degrees that the last [`HeatCommand`] added at `heated_at`.
    heat: f64,
    heated_at: Duration,
}

fn status_topic(device: Device) -> String {
    format!("status/{}", device.client_id())
}

impl DeviceClient {
    /// Connects a device. The device then either keeps running, or goes offline and leaves its
    /// session behind.
    pub(super) async fn start(demo: &Demo, device: Device) -> Result<(), ClientError> {
        let mut connected = Self::connect(demo, device).await?;
        if device.is_online() {
            demo.keep_running(connected.run(), move |demo| async move {
                Self::connect(&demo, device).await?.run().await
            });
        } else {
            let client = &mut connected.client;
            client.publish_retained(&status_topic(device), &OFFLINE_STATUS)?;
            connected.wait_for_answers().await?;
            connected.client.disconnect().await;
        }
        Ok(())
    }

    async fn connect(demo: &Demo, device: Device) -> Result<Self, ClientError> {
        let session = MqttSession {
            client_id: device.client_id(),
            is_persistent: true,
            will: Some((status_topic(device), OFFLINE_STATUS)),
            host: 0,
        };
        let mut connected = Self {
            env: demo.env.clone(),
            device,
            client: MqttClient::connect(&demo.mqtt(), &session).await?,
            commands: 0,
            heat: 0.0,
            heated_at: Duration::ZERO,
        };
        connected.client.subscribe(&device.command_topic())?;
        connected.publish_status()?;
        connected.publish_reading()?;
        connected.wait_for_answers().await?;
        Ok(connected)
    }

    async fn wait_for_answers(&mut self) -> Result<(), ClientError> {
        while !self.client.is_idle() {
            let event = self.client.next().await?;
            self.handle(event)?;
        }
        Ok(())
    }

    async fn run(mut self) -> Result<Infallible, ClientError> {
        loop {
            let mut due = self.env.sleep(self.device.until_due(self.env.wall_ms()));
            loop {
                tokio::select! {
                    () = &mut due => break,
                    event = self.client.next() => self.handle(event?)?,
                }
            }
            self.publish_reading()?;
        }
    }

    fn handle(&mut self, event: MqttEvent) -> Result<(), ClientError> {
        let MqttEvent::Message(payload) = event else {
            return Ok(());
        };
        if let Ok(HeatCommand { heat }) = serde_json::from_slice(&payload) {
            self.heat = heat.clamp(-HEAT_MAX, HEAT_MAX);
            self.heated_at = self.env.now();
        }
        self.commands += 1;
        self.publish_status()
    }

    /// Publishes the status, unless the broker is too far behind.
    fn publish_status(&mut self) -> Result<(), ClientError> {
        if !self.client.has_room() {
            return Ok(());
        }
        let commands = self.commands;
        let status = format!(r#"{{"online":true,"firmware":"2.4.1","commands":{commands}}}"#);
        let topic = status_topic(self.device);
        self.client.publish_retained(&topic, &status.into())
    }

    /// Publishes a reading, unless the broker is too far behind.
    fn publish_reading(&mut self) -> Result<(), ClientError> {
        if !self.client.has_room() {
            return Ok(());
        }
        let cooled = (self.env.now() - self.heated_at).div_duration_f64(COOLING);
        let heat = self.heat * (-cooled).exp();
        let reading = self.device.reading(self.env.wall_ms(), heat);
        let topic = format!("{SENSORS}/{}", self.device.key());
        self.client.publish(&topic, &reading, 0)
    }
}
