//! The steps by which an operator evens out the MQTT clients of the nodes.
//!
//! The caller plans, and a node only disconnects the clients of one short step. So nothing moves once
//! the caller is gone. A second caller would miss the clients that are between two nodes, and would
//! move too many. Each step therefore renews a lease at the available broker with the lowest id.
//!
//! That broker keeps the lease in memory. If the broker changes, two runs can overlap for a step,
//! and the one that loses the lease fails.

use std::{sync::Arc, time::Duration};

use mainstem_admin_types::{
    common::Error,
    mqtt::{ClientCounts, MOVED_CLIENTS_MAX, MoveClients, NodeClients, RebalanceStep},
};
use mainstem_broker_core::{Caller, query::fanout};
use mainstem_env::BoxFuture;
use mainstem_record::BrokerId;
use parking_lot::Mutex;

use super::{
    AdminParts, MqttAdmin,
    rpc::{Answer, Request},
};
use crate::session::state::SessionEntry;

/// The time after the start of a step for which other rebalances are rejected.
const LEASE: Duration = Duration::from_secs(5);
/// The number of steps that a second's worth of clients takes.
const STEPS_PER_SECOND: usize = 2;
/// The number of batches in which a second's worth of clients is disconnected.
const BATCHES_PER_SECOND: usize = 10;
/// The time that a step waits for its connections to close, so that they are not counted again.
const CLOSE_WAIT: Duration = Duration::from_secs(3);

/// The latest rebalance, with the monotonic time until which it excludes others.
#[derive(Default)]
pub(crate) struct RebalanceLease(Mutex<Option<(u32, Duration)>>);

impl RebalanceLease {
    pub(super) fn renew(&self, run: u32, now: Duration) -> Result<(), Error> {
        let mut lease = self.0.lock();
        if lease.is_some_and(|(holder, until)| holder != run && now < until) {
            return Err(Error::Conflict("another rebalance is running".to_owned()));
        }
        *lease = Some((run, now + LEASE));
        Ok(())
    }
}

/// Counts this node's clients. Fails while the node is not ready, because it can then take none.
pub(super) fn count_here(parts: &AdminParts) -> Result<Answer, Error> {
    let core = &parts.core;
    if core.config.mqtt_listeners().is_empty() {
        return Ok(Answer::Absent);
    }
    if !core.readiness().is_empty() {
        return Err(Error::Unavailable("node is not ready".to_owned()));
    }
    Ok(Answer::ClientCount(NodeClients {
        node: core.node_id().0,
        gateway: core.config.cluster.roles.is_gateway(),
        clients: parts.sessions.sessions.online.len(),
    }))
}

/// Returns up to `count` sessions whose connections have begun by `connected_by_ms`.
async fn choose(parts: &AdminParts, connected_by_ms: i64, count: usize) -> Vec<Arc<SessionEntry>> {
    let mut chosen = Vec::new();
    for entries in parts.sessions.sessions.entries.runs() {
        let movable = entries
            .into_iter()
            .filter(|entry| entry.state.lock().is_movable(connected_by_ms));
        chosen.extend(movable.take(count - chosen.len()));
        if chosen.len() == count {
            break;
        }
        tokio::task::yield_now().await;
    }
    chosen
}

/// Disconnects the clients of one step at `mqtt.drain.clients.per.second`, and returns their number.
pub(super) async fn move_here(parts: &AdminParts, moves: &MoveClients) -> usize {
    let env = &parts.core.env;
    let rate = parts.core.config.mqtt.drain_clients_per_s as usize;
    let count = moves.to.len().min(rate.div_ceil(STEPS_PER_SECOND));
    let chosen = choose(parts, moves.connected_by_ms, count).await;

    let batch_size = rate.div_ceil(BATCHES_PER_SECOND);
    let mut leaving = Vec::new();
    for (batch, targets) in chosen.chunks(batch_size).zip(moves.to.chunks(batch_size)) {
        for (entry, to) in batch.iter().zip(targets) {
            let epoch = entry.state.lock().move_to(BrokerId(*to));
            entry.handover.notify_waiters();
            leaving.extend(epoch.map(|epoch| (entry, epoch)));
        }
        let pause = Duration::from_secs_f64(batch.len() as f64 / rate as f64);
        env.sleep(pause).await;
    }

    let closed = async {
        for (entry, epoch) in &leaving {
            entry.until(|state| !state.is_connected(*epoch)).await;
        }
    };
    // A connection that is still open ends by its own deadline.
    let _ = env.timeout(CLOSE_WAIT, closed).await;
    chosen.len()
}

impl MqttAdmin {
    /// Performs one step of a rebalance, and then counts the clients of each node. A moved MQTT 5
    /// client gets DISCONNECT 0x9C. Its will is published as after any close by the server.
    ///
    /// # Errors
    /// [`Error::Conflict`] while another rebalance runs. [`Error::Unavailable`] if a node that the
    /// step needs does not answer.
    pub fn rebalance<'a>(
        &'a self,
        caller: &'a Caller,
        step: RebalanceStep,
    ) -> BoxFuture<'a, Result<ClientCounts, Error>> {
        Box::pin(async move {
            let core = &self.0.core;
            if let Some(moves) = &step.disconnect {
                self.check_moves(moves, step.run)?;
            }

            if let Some(run) = step.run {
                self.renew_lease(run).await?;
            }

            let mut moved = 0;
            if let Some(moves) = step.disconnect {
                self.audit(caller, "move-clients", "node", &moves.node.to_string());
                let node = BrokerId(moves.node);
                let answer = fanout::ask(&self.0, node, Request::MoveClients(moves)).await?;
                if let Answer::Moved(count) = answer {
                    moved = count;
                }
            }

            let answers = self
                .ask_all(Request::CountClients)
                .await
                .of(|answer| match answer {
                    Answer::ClientCount(count) => Some(count),
                    _ => None,
                });
            Ok(ClientCounts {
                time_ms: core.env.wall_ms(),
                moved,
                nodes: answers.answered.iter().map(|(_, count)| *count).collect(),
                unreachable: answers.unreachable,
            })
        })
    }

    fn check_moves(&self, moves: &MoveClients, run: Option<u32>) -> Result<(), Error> {
        if run.is_none() || moves.to.len() > MOVED_CLIENTS_MAX {
            return Err(Error::Invalid(format!(
                "disconnect needs a run, and takes at most {MOVED_CLIENTS_MAX} clients"
            )));
        }
        let image = self.0.core.image();
        for id in moves.to.iter().chain([&moves.node]) {
            let node = image.brokers.get(&BrokerId(*id));
            if !node.is_some_and(|node| node.roles.serves_clients()) {
                return Err(Error::NotFound(format!(
                    "node {id} is not a broker or a gateway"
                )));
            }
        }
        Ok(())
    }

    async fn renew_lease(&self, run: u32) -> Result<(), Error> {
        let image = self.0.core.image();
        let keeper = image
            .brokers
            .values()
            .filter(|node| node.is_available())
            .map(|node| node.id)
            .min()
            .ok_or_else(|| Error::Unavailable("no broker is available".to_owned()))?;
        fanout::ask(&self.0, keeper, Request::RenewRebalance(run)).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_excludes_other_runs_until_it_lapses() {
        let lease = RebalanceLease::default();
        assert!(lease.renew(1, Duration::ZERO).is_ok());
        assert!(lease.renew(1, LEASE / 2).is_ok());
        assert!(lease.renew(2, LEASE).is_err());
        assert!(lease.renew(2, LEASE * 2).is_ok());
        assert!(lease.renew(1, LEASE * 2).is_err());
    }
}
