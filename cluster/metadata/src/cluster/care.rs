//! What a member does for its membership: voters grow, unreachable gateways are removed, and a
//! node that has moved says so.

use std::{sync::Arc, time::Duration};

use super::{Hub, Standing, founding::Silence, gateway::Patience};
use crate::raft::{Absences, RaftLog};

/// The pause between two looks.
const PAUSE: Duration = Duration::from_millis(250);

/// Runs until the log is closed.
pub(crate) async fn care(hub: Arc<Hub>, log: Arc<RaftLog>) {
    let (mut absences, mut patience) = (Absences::default(), Patience::default());
    while !log.is_stopped() && !hub.leaving.initialized() {
        log.promote().await;
        log.expire_gateways(&mut absences, hub.gateway_timeout)
            .await;
        if log.heard_leader().is_none() {
            look_for_moved(&hub, &log, &mut patience).await;
        } else {
            patience = Patience::default();
        }
        // Who was taken out of the quorum while it was away has not been told, and hears nobody.
        if log.known_as().as_ref() != Some(hub.me()) || log.heard_leader().is_none() {
            let outcome = say_where(&hub, &log).await;
            // Told once: it does not heal by itself, and goes on failing until then.
            if outcome != hub.rejection()
                && let Some(why) = &outcome
            {
                tracing::error!(%why, "the cluster rejected this node's address");
            }
            hub.set_rejection(outcome);
        }
        hub.env().sleep(PAUSE).await;
    }
}

/// All nodes may have moved at once, and nobody can tell anybody: where the seeds are now is known.
/// A gateway learns from them that it has been replaced.
async fn look_for_moved(hub: &Hub, log: &RaftLog, patience: &mut Patience) {
    let said = hub.ask_seeds().await;
    if hub.me().gateway
        && let Some(why) = patience.displaced(hub.node, &said, hub.env().now())
    {
        hub.expel(why);
    }
    for (seed, said) in said {
        if let Ok(hello) = said
            && matches!(hello.standing, Standing::Starting | Standing::Member { .. })
        {
            log.found_at(hello.node, hello.me.directory_id, seed);
        }
    }
}

/// Tells the quorum what this node is; returns why it is refused.
async fn say_where(hub: &Hub, log: &RaftLog) -> Option<String> {
    let told = hub.rejoin_by(log).await;
    if told.is_ok() {
        return None;
    }
    let mut rejected = match told {
        Err(Silence::Rejected(why)) => return Some(why),
        _ => None,
    };
    if log.heard_leader().is_some() {
        return None;
    }
    for (seed, said) in hub.ask_seeds().await {
        if said.is_ok() {
            match hub.rejoin(&seed).await {
                Ok(()) => return None,
                Err(Silence::Rejected(why)) => rejected = Some(why),
                Err(_) => {}
            }
        }
    }
    rejected
}
