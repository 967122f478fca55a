//! Six devices beside the fleet, each with one kind of trouble for the user to explain.
//!
//! These clients only misbehave. The binary gives the node the users, the ACL and the quota that
//! the clients run into.

use std::{convert::Infallible, path::Path, time::Duration};

use bytes::Bytes;
use mainstem_links::{
    LinkSpec,
    client::{ClientError, Endpoint, MqttClient, MqttSession},
};

use super::{Demo, DemoDirectory, fleet::COMMANDS};

/// The device with a clean session that loses its connection, and never returns.
const LOST: &str = "freezer-1";
/// The device, and its user, that logs in with an old password.
pub const REJECTED: &str = "gate-2";
/// The device that keeps losing its connection.
const FLAPPING: &str = "tracker-3";
/// The client id that two devices use.
const DUPLICATED: &str = "meter-4";
/// The device, and its user, that subscribes to more than [`ALLOWED_FILTER`].
pub const WITHHELD: &str = "valve-5";
/// The device that publishes faster than [`FLOODING_QUOTA`].
pub const FLOODING: &str = "pump-6";
pub(super) const ALL: [&str; 6] = [LOST, REJECTED, FLAPPING, DUPLICATED, WITHHELD, FLOODING];

/// The filter that the user of [`WITHHELD`] may read.
pub const ALLOWED_FILTER: &str = "commands/%u";
/// The messages per second that [`FLOODING`] may publish.
pub const FLOODING_QUOTA: f64 = 10.0;

/// The number of connections that end at the start, so that the trouble shows at once.
const FIRST_DROPS: usize = 6;
/// The time for which a connection of [`FLAPPING`] lasts.
const FLAP_TIME: Duration = Duration::from_secs(3);
/// The pause between two messages of [`FLOODING`], which bounds the load without the quota.
const FLOOD_PAUSE: Duration = Duration::from_millis(10);
/// The time that the node gets to notice a lost connection, or the next one would be a takeover.
const NOTICE_TIME: Duration = Duration::from_millis(50);

pub(super) async fn start(demo: &Demo, directory: &DemoDirectory) -> Result<(), ClientError> {
    let anonymous = demo.mqtt();
    drop(connect(&anonymous, LOST).await?);
    let mut duplicates = Vec::new();
    for _ in 0..FIRST_DROPS {
        drop(connect(&anonymous, FLAPPING).await?);
        duplicates.push(connect(&anonymous, DUPLICATED).await?);
        demo.env.sleep(NOTICE_TIME).await;
    }
    for client in duplicates.into_iter().rev().take(2) {
        demo.keep_running(stay(client), |demo| async move {
            stay(connect(&demo.mqtt(), DUPLICATED).await?).await
        });
    }
    demo.keep_running(flap(demo.clone()), flap);
    demo.keep_running(flood(demo.clone()), flood);
    keep_listening(demo, REJECTED, &directory.old_password_file());
    keep_listening(demo, WITHHELD, &directory.password_file());
    Ok(())
}

async fn connect(endpoint: &Endpoint, client_id: &str) -> Result<MqttClient, ClientError> {
    let session = MqttSession {
        client_id: client_id.to_owned(),
        ..MqttSession::default()
    };
    MqttClient::connect(endpoint, &session).await
}

async fn stay(mut client: MqttClient) -> Result<Infallible, ClientError> {
    loop {
        client.next().await?;
    }
}

/// Runs a device that logs in under its client id, and subscribes to its commands.
fn keep_listening(demo: &Demo, name: &'static str, password_file: &Path) {
    let spec = LinkSpec {
        url: demo.mqtt().url().to_owned(),
        user: Some(name.to_owned()),
        password_file: Some(password_file.to_string_lossy().into_owned()),
        ..LinkSpec::default()
    };
    let listen = move |demo: Demo| {
        let endpoint = Endpoint::new(&demo.env, &spec);
        async move {
            let mut client = connect(&endpoint, name).await?;
            client.subscribe(&format!("{COMMANDS}/{name}/#"))?;
            stay(client).await
        }
    };
    demo.keep_running(listen(demo.clone()), listen);
}

async fn flap(demo: Demo) -> Result<Infallible, ClientError> {
    let _client = connect(&demo.mqtt(), FLAPPING).await?;
    demo.env.sleep(FLAP_TIME).await;
    Err(ClientError("the device has lost its signal".to_owned()))
}

async fn flood(demo: Demo) -> Result<Infallible, ClientError> {
    let mut client = connect(&demo.mqtt(), FLOODING).await?;
    let topic = format!("alarms/{FLOODING}");
    loop {
        client.publish(&topic, &Bytes::from_static(br#"{"alarm":"dry run"}"#), 0)?;
        client.next().await?;
        demo.env.sleep(FLOOD_PAUSE).await;
    }
}
