//! Keeps a retained `1` in the topic of `--local-state-topic` while the link is connected, and
//! otherwise a `0`. The link stores these messages as it stores inbound ones, so it does not send them.

use std::{future::pending, time::Duration};

use bytes::Bytes;
use mainstem_broker::{MessageProperties, Publish, QoS};
use mainstem_mqtt::codec;

use super::inbound::{self, Arrival, Content};
use crate::{failure::Failure, running::Running};

/// The pause before a state that was not stored is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Publishes the link's state at its start and after each change, forever.
pub(crate) async fn run(link: &Running) {
    let Some(topic) = &link.link.spec.local_state_topic else {
        return pending().await;
    };

    let mut changes = link.is_connected.subscribe();
    let mut shown = None;
    let mut last_failure = None;
    loop {
        let Ok(is_connected) = changes
            .wait_for(|now| Some(*now) != shown)
            .await
            .map(|now| *now)
        else {
            return pending().await;
        };

        let failure = publish(link, topic, is_connected).await.err();
        // A publish that has failed may be stored all the same.
        shown = failure.is_none().then_some(is_connected);
        if let Some(Failure { reason, .. }) = &failure {
            if failure != last_failure {
                tracing::warn!(link = %link.name, %reason, "failed to publish to the link's local state topic; retrying");
            }
            link.remote.env.sleep(RETRY_PAUSE).await;
        }
        last_failure = failure;
    }
}

/// Publishes that a link is no longer connected, when it stops. A removed link has no later run
/// that would.
pub(crate) async fn end(link: &Running) {
    let was_connected = *link.is_connected.borrow();
    if was_connected
        && let Some(topic) = &link.link.spec.local_state_topic
        && let Err(Failure { reason, .. }) = publish(link, topic, false).await
    {
        tracing::debug!(link = %link.name, %reason, "failed to publish the end of the link");
    }
}

async fn publish(link: &Running, topic: &str, is_connected: bool) -> Result<(), Failure> {
    let state = Publish {
        topic: topic.to_owned(),
        payload: Bytes::from_static(if is_connected { b"1" } else { b"0" }),
        qos: QoS::AtLeastOnce,
        retain: true,
        packet_id: 0,
        properties: MessageProperties::default(),
    };
    let arrival = Arrival::new(codec::QoS::AtLeastOnce, None, Content::Message(state), 0);

    let guard = link.admit_appends().await?;
    match inbound::append(link, &guard, &[arrival]).await {
        (_, None) => Ok(()),
        (_, Some(error)) => Err(Failure::retry(error.to_string())),
    }
}
