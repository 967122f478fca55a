//! The periodic checkpoint of the positions of online sessions. An older one only repeats QoS 1.

use std::{sync::Arc, time::Duration};

use super::{State, store};
use crate::{PublishError, hub::Hub};

/// Runs until the node ends.
pub(super) async fn run(hub: Arc<Hub>) {
    let core = &hub.core;
    let interval = Duration::from_millis(core.config.mqtt.cursor_checkpoint_ms);
    let pause = || core.stop.run_until_cancelled(core.env.sleep(interval));
    while pause().await.is_some() {
        write(&hub).await;
        hub.sessions.update_gauges(&hub.metrics);
    }
}

/// Enqueues the positions of the sessions that have moved.
pub(super) async fn write(hub: &Hub) {
    let dirty = std::mem::take(&mut *hub.sessions.dirty.lock());
    for entry in dirty {
        let epoch = {
            let mut state = entry.state.lock();
            state.is_dirty = false;
            if !state.online || state.gone {
                continue;
            }
            state.epoch
        };
        let outbound = |state: &mut State| vec![store::outbound(&entry.client_id, state)];
        if let Err(error @ PublishError::Transient(_)) = hub.write(&entry, epoch, outbound).await {
            tracing::debug!(%error, "failed to checkpoint session offsets");
        }
    }
}
