//! Rejects the appends of a restore run that another run has taken over.
//!
//! A node retries a forwarded append until the leader is reachable again. By then the next run may
//! have finished, and the old records would replace newer ones. So each append names its run in a
//! [`Guard`], and the leader compares that run with the metadata. The first append of the next run
//! makes the leader learn of the takeover.

use std::sync::Arc;

use mainstem_broker_core::{
    Core,
    routing::wire::{Guard, GuardKind, Item},
};
use mainstem_log::AppendError;
use uuid::Uuid;

/// The prefix of the client id in a restore's guard. MQTT forbids U+0000 in a client id.
const RESTORE_CLIENT_PREFIX: &str = "\0restore/";

/// Returns the guard for the appends of the restore `run`.
pub fn restore_guard(run: Uuid) -> Guard {
    Guard {
        client: format!("{RESTORE_CLIENT_PREFIX}{run}").into(),
        claim: None,
        kind: GuardKind::Present,
    }
}

/// Returns the restore run that has sent `item`, if the item is a restore's.
pub(crate) fn run_of(item: &Item) -> Option<Uuid> {
    let client = &item.guard.as_ref()?.client;
    client.strip_prefix(RESTORE_CLIENT_PREFIX)?.parse().ok()
}

/// Fails unless `run` may still write.
pub(crate) async fn check_run(core: &Arc<Core>, run: Uuid) -> Result<(), AppendError> {
    if core.image().is_restoring_in(run) {
        return Ok(());
    }
    match core.cluster_admin.newest_image().await {
        Ok(image) if image.is_restoring_in(run) => Ok(()),
        Ok(_) => Err(AppendError::InvalidProducerEpoch),
        Err(_) => Err(AppendError::NotLeader),
    }
}
