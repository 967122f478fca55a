//! The MQTT clients of a run: the devices, the subscriber, and the client that sends the probe.

use std::{
    convert::Infallible,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_links::client::{ClientError, Endpoint, MqttClient, MqttEvent, MqttSession};

use super::{
    arguments::Route,
    load::TOPIC,
    run::{Run, at},
};

/// The most devices that log in at once.
const CONNECTING_MAX: usize = 32;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Connects with a clean session. The client id has at most 23 letters and digits, which every
/// broker must accept.
async fn connect(
    run: &Run,
    endpoint: &Endpoint,
    name: &str,
    host: usize,
) -> Result<MqttClient, ClientError> {
    let session = MqttSession {
        client_id: format!("bench{}{name}", run.load.run_id),
        host,
        ..MqttSession::default()
    };
    let connected = MqttClient::connect(endpoint, &session).await;
    connected.map_err(at(endpoint))
}

pub(super) async fn connect_prober(
    run: &Run,
    endpoint: &Endpoint,
) -> Result<MqttClient, ClientError> {
    connect(run, endpoint, "probe", 0).await
}

/// Publishes the probe until the receiver has it. Without this, a missing bridge or right would be
/// reported as the loss of every message.
pub(super) async fn probe(
    run: &Run,
    mut client: MqttClient,
    route: &Route,
) -> Result<(), ClientError> {
    let topic = format!("{TOPIC}/{}", run.load.key(0));
    let payload = run.load.payload(run.load.probe());
    for _ in 0..run.wait.as_secs() {
        if client.has_room() {
            client.publish(&topic, &payload, 0)?;
        }
        tokio::select! {
            biased;
            _ = run.probed.wait() => {
                client.disconnect().await;
                return Ok(());
            }
            Err(error) = until_rejection(&mut client, &topic) => return Err(error),
            () = run.env.sleep(PROBE_INTERVAL) => {}
        }
    }
    let advice = match route.kafka() {
        Some(_) => format!(
            "in the Kafka topic {TOPIC}; unless both addresses belong to one Mainstem cluster, a \
             bridge must copy the payloads of {TOPIC}/# unchanged to that topic"
        ),
        None => format!("at the subscriber; check the rights to {TOPIC}/#"),
    };
    Err(ClientError(format!(
        "a test message did not arrive within --wait {advice}"
    )))
}

async fn until_rejection(client: &mut MqttClient, topic: &str) -> Result<Infallible, ClientError> {
    loop {
        if let MqttEvent::Rejected { reason, .. } = client.next().await? {
            let text = format!("the broker rejected a test message to {topic}: {reason}");
            return Err(ClientError(text));
        }
    }
}

pub(super) async fn start_subscriber(
    run: &Arc<Run>,
    endpoint: &Endpoint,
) -> Result<(), ClientError> {
    let mut client = connect(run, endpoint, "sub", 0).await?;
    client.subscribe(&format!("{TOPIC}/#"))?;
    let subscribed = async {
        while !client.is_idle() {
            client.next().await?;
        }
        Ok(())
    };
    let subscribed = run.env.timeout(run.wait, subscribed).await;
    let unanswered = |_| {
        Err(ClientError(
            "no answer to SUBSCRIBE within --wait".to_owned(),
        ))
    };
    subscribed
        .unwrap_or_else(unanswered)
        .map_err(at(endpoint))?;
    let shared = run.clone();
    run.spawn(endpoint, async move {
        let receiving = receive(&shared, &mut client);
        let ended = shared.stop.run_until_cancelled(receiving).await;
        ended.transpose()?;
        client.disconnect().await;
        Ok(())
    });
    Ok(())
}

async fn receive(run: &Run, client: &mut MqttClient) -> Result<Infallible, ClientError> {
    loop {
        if let MqttEvent::Message(payload) = client.next().await? {
            run.receive(&payload);
        }
    }
}

/// Connects all devices. Each then waits for the start of the schedule.
pub(super) async fn start_devices(run: &Arc<Run>, endpoint: &Endpoint) -> Result<(), ClientError> {
    let devices = stream::iter(0..run.load.devices).map(Ok);
    let start = |device| start_device(run, endpoint, device);
    devices.try_for_each_concurrent(CONNECTING_MAX, start).await
}

async fn start_device(run: &Arc<Run>, endpoint: &Endpoint, device: u64) -> Result<(), ClientError> {
    let mut client = connect(run, endpoint, &format!("dev{device}"), device as usize).await?;
    run.connected.fetch_add(1, Ordering::Relaxed);
    let shared = run.clone();
    run.spawn(endpoint, async move {
        let publishing = publish(&shared, &mut client, device);
        let ended = shared.stop.run_until_cancelled(publishing).await;
        ended.transpose()?;
        client.disconnect().await;
        Ok(())
    });
    Ok(())
}

/// Publishes each of a device's messages when it is due, and records the broker's answers.
async fn publish(
    run: &Run,
    client: &mut MqttClient,
    device: u64,
) -> Result<Infallible, ClientError> {
    let load = &run.load;
    let topic = format!("{TOPIC}/{}", load.key(device));
    let mut number = device;
    loop {
        let can_send = number < load.messages && client.has_room();
        tokio::select! {
            biased;
            event = client.next() => match event? {
                MqttEvent::Acknowledged { tag } => run.ledger.lock().note_acknowledged(tag),
                MqttEvent::Rejected { reason, .. } => run.ledger.lock().note_rejected(reason),
                MqttEvent::Subscribed | MqttEvent::Message(_) => {}
            },
            () = run.until_due(number), if can_send => {
                if run.try_send(number) {
                    client.publish(&topic, &load.payload(number), number)?;
                    number += load.devices;
                } else {
                    number = load.messages;
                }
            }
        }
    }
}
