//! Moves clients to other nodes by closing connections.
//!
//! A node that is cut off from the cluster cannot serve clients, so the node closes all connections
//! at once and rejects new ones. Kafka clients stay while it leads a partition that commits. While
//! an operator drains the node, or the node stops while others serve, MQTT clients are disconnected
//! gradually, one cohort at a time.

use std::time::Duration;

use mainstem_broker::{Broker, Core};
use mainstem_env::Env;
use mainstem_net::{COHORTS, Listening};
use mainstem_peers::Peers;

/// The interval at which the node checks whether its clients must move to other nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The same interval while the node is neither draining nor near isolation.
const CALM_INTERVAL: Duration = Duration::from_millis(250);
/// The end of `mainstem.drain.ms` in which a stopping node no longer paces, so that the last MQTT
/// clients and the Kafka clients can finish their requests. At most half of that time is reserved.
const CLOSING_RESERVE: Duration = Duration::from_secs(3);
/// The number of connections that a wave of cohorts must reach, so that their writes share batches.
const WAVE_CONNECTIONS_MIN: usize = 1024;

/// The running client listeners of a node.
#[derive(Clone, Default)]
pub(super) struct RunningListeners {
    pub(super) kafka: Vec<Listening>,
    pub(super) mqtt: Vec<Listening>,
}

/// Disconnects MQTT clients at a rate, one cohort at a time.
#[derive(Default)]
struct CohortPacer {
    /// The cohort that was disconnected last.
    cohort: usize,
    /// The number of clients that may be disconnected now. A cohort is disconnected whole, so the
    /// credit can become negative.
    credit: f64,
}

// === impl CohortPacer ===

impl CohortPacer {
    /// Disconnects the clients of one [`CHECK_INTERVAL`] at `rate` clients per second, and returns
    /// their number.
    fn step(&mut self, listeners: &[Listening], rate: f64) -> usize {
        let allowance = rate * CHECK_INTERVAL.as_secs_f64();
        self.credit = f64::min(self.credit + allowance, allowance);
        let mut total = 0;
        for _ in 0..COHORTS {
            if self.credit <= 0.0 {
                break;
            }
            self.cohort = (self.cohort + 1) % COHORTS;
            let moved: usize = listeners
                .iter()
                .map(|listening| listening.drain_cohort(self.cohort))
                .sum();
            self.credit -= moved as f64;
            total += moved;
        }
        total
    }
}

// === impl RunningListeners ===

impl RunningListeners {
    pub(super) fn all(&self) -> impl Iterator<Item = &Listening> {
        self.mqtt.iter().chain(&self.kafka)
    }

    pub(super) fn mqtt_connections(&self) -> usize {
        self.mqtt.iter().map(Listening::connections).sum()
    }

    /// Evacuates clients until the future is dropped. `rate` is the number of MQTT clients per
    /// second that a drain disconnects.
    pub(super) async fn evacuate(self, env: Env, broker: Broker, rate: u32) {
        let core = broker.core();
        let mut isolated_checks = 0_u32;
        let mut is_kafka_closed = false;
        let mut pacer = CohortPacer::default();
        let mut images = core.metadata.changes();

        loop {
            images.borrow_and_update();
            let is_calm = isolated_checks == 0
                && !core.cluster_admin.is_decommissioning()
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
            isolated_checks =
                u32::from(core.replication.is_isolated()) * isolated_checks.saturating_add(1);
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
            core.cluster_admin.set_mqtt_clients(clients as u64);
            if !core.cluster_admin.is_decommissioning() {
                pacer.credit = 0.0;
            } else if clients > 0 {
                pacer.step(&self.mqtt, f64::from(rate));
            }
        }
    }

    /// Closes the MQTT listeners of a stopping node, and disconnects their clients gradually, fast
    /// enough that all can have closed by `deadline`. Returns early once no other node serves. The
    /// caller closes the connections that are left.
    pub(super) async fn pace_stop(&self, core: &Core, peers: &Peers, deadline: Duration) {
        for listening in &self.mqtt {
            listening.stop_accepting();
        }

        let env = &core.env;
        let reserve = CLOSING_RESERVE.min(deadline.saturating_sub(env.now()) / 2);
        let end = deadline - reserve;
        let rate_min = f64::from(core.config.mqtt.drain_clients_per_s);
        let mut pacer = CohortPacer::default();
        let mut clients = self.mqtt_connections();
        tracing::info!(clients, "moving mqtt clients to other nodes");

        while let Some(left) = end.checked_sub(env.now())
            && others_serve(core, peers)
        {
            let rate_to_finish = clients as f64 / left.max(CHECK_INTERVAL).as_secs_f64();
            let moved = pacer.step(&self.mqtt, rate_min.max(rate_to_finish));
            // Clients also leave by themselves.
            clients = clients.saturating_sub(moved).min(self.mqtt_connections());
            if clients == 0 {
                break;
            }
            env.sleep(CHECK_INTERVAL).await;
        }
    }

    /// Asks all MQTT connections to close, each wave as soon as the one before it has run. A large
    /// fleet that was woken at once would keep every other task waiting for seconds, and would need
    /// the memory for all its closes at the same time.
    pub(super) async fn drain_mqtt_in_waves(&self, env: &Env, deadline: Duration) {
        let mut woken = 0;
        for listening in &self.mqtt {
            for cohort in 0..COHORTS {
                woken += listening.drain_cohort(cohort);
                if woken < WAVE_CONNECTIONS_MIN {
                    continue;
                }

                woken = 0;
                // This task runs after those that are already woken.
                let _ = env.start("drain", async {}).await;
                if env.now() >= deadline {
                    return;
                }
            }
        }
    }
}

/// Returns whether another broker serves, and this node is in contact with the cluster. Gateways do
/// not count, because they cannot serve without a broker.
pub(super) fn others_serve(core: &Core, peers: &Peers) -> bool {
    let image = core.image();
    let mut others = image.brokers.values();
    // The last broker to stop does not record its stop, so only the lost connection shows it.
    let is_serving = others.any(|broker| {
        broker.id != core.node_id()
            && broker.is_available()
            && broker.sideline.is_none()
            && peers.is_connected(broker.id)
    });
    is_serving && !core.replication.is_isolated()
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
        if is_closed {
            for cohort in 0..COHORTS {
                listening.drain_cohort(cohort);
            }
        }
    }
}
