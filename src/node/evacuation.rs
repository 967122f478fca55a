//! Moves clients to other nodes by closing connections.
//!
//! A node that is cut off from the cluster cannot serve clients, so the node closes all connections
//! at once and rejects new ones. Kafka clients stay while it leads a partition that commits. While an operator drains the node, MQTT clients are disconnected
//! gradually, one cohort at a time.

use std::time::Duration;

use mainstem_broker::Broker;
use mainstem_env::Env;
use mainstem_net::{COHORTS, Listening};

/// The interval at which the node checks whether its clients must move to other nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The same interval while the node is neither draining nor near isolation.
const CALM_INTERVAL: Duration = Duration::from_millis(250);

/// The running client listeners of a node.
#[derive(Clone, Default)]
pub(super) struct RunningListeners {
    pub(super) kafka: Vec<Listening>,
    pub(super) mqtt: Vec<Listening>,
}

// === impl RunningListeners ===

impl RunningListeners {
    pub(super) fn all(&self) -> impl Iterator<Item = &Listening> {
        self.mqtt.iter().chain(&self.kafka)
    }

    /// Evacuates clients until the future is dropped. `rate` is the number of MQTT clients per
    /// second that a drain disconnects.
    pub(super) async fn evacuate(self, env: Env, broker: Broker, rate: u32) {
        let core = broker.core();
        let mut isolated_checks = 0_u32;
        let mut is_kafka_closed = false;
        let mut cohort = 0;
        let mut credit = 0.0;
        let mut images = core.metadata.changes();
        loop {
            images.borrow_and_update();
            let is_calm = isolated_checks == 0
                && !core.is_decommissioning()
                && !core.replication.is_near_isolation(CALM_INTERVAL);
            if is_calm {
                tokio::select! {
                    biased;
                    () = env.sleep_until_tick(CALM_INTERVAL) => {}
                    Ok(()) = images.changed() => {}
                }
            } else {
                env.sleep(CHECK_INTERVAL).await;
            }
            // Isolation counts only from the second check, because after a pause of the process the
            // connections may be back by then.
            let was_isolated = isolated_checks >= 2;
            isolated_checks = u32::from(core.is_isolated()) * isolated_checks.saturating_add(1);
            let is_isolated = isolated_checks >= 2;
            if was_isolated != is_isolated {
                log_isolation(is_isolated, &core.replication.readiness());
                set_closed(&self.mqtt, is_isolated);
            }
            if is_kafka_closed != (is_isolated && !core.replication.keeps_kafka_clients()) {
                is_kafka_closed = !is_kafka_closed;
                set_closed(&self.kafka, is_kafka_closed);
            }
            // Clients are counted, not connections: health checks and rejected clients would keep a
            // drain from ending.
            let clients = broker.mqtt().connected_clients();
            core.set_mqtt_clients(clients as u64);
            if !core.is_decommissioning() {
                credit = 0.0;
                continue;
            }
            // `credit` is the number of clients that may be disconnected now. A cohort is
            // disconnected whole, so the credit can become negative.
            let allowance = f64::from(rate) * CHECK_INTERVAL.as_secs_f64();
            credit = f64::min(credit + allowance, allowance);
            for _ in 0..COHORTS {
                if credit <= 0.0 || clients == 0 {
                    break;
                }
                cohort = (cohort + 1) % COHORTS;
                let moved = self
                    .mqtt
                    .iter()
                    .map(|listening| listening.drain_cohort(cohort));
                credit -= moved.sum::<usize>() as f64;
            }
        }
    }
}

fn log_isolation(is_isolated: bool, reasons: &[String]) {
    if is_isolated {
        tracing::error!(
            ?reasons,
            "this node has lost the cluster or is sidelined; closing client connections"
        )
    } else {
        tracing::info!("this node has rejoined the cluster; accepting clients")
    }
}

/// Closes all connections of the listeners and rejects new ones, or accepts connections again.
fn set_closed(listeners: &[Listening], is_closed: bool) {
    for listening in listeners {
        listening.set_rejecting(is_closed);
        for cohort in (0..COHORTS).filter(|_| is_closed) {
            listening.drain_cohort(cohort);
        }
    }
}
