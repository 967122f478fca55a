//! Applies the settings that an operator can change at run time: the connection limits and the
//! expiry of idle producers.

use mainstem_broker::Broker;

use super::{evacuation::RunningListeners, log::apply_metadata};

/// Applies the settings after each metadata change, until the future is dropped or the metadata
/// service stops.
pub(super) async fn follow(serving: RunningListeners, broker: Broker) {
    let core = broker.core();
    let config = &core.config;
    let mut changes = core.metadata.changes();
    // The listeners have the same order as `serving.mqtt`.
    let mqtt = config.mqtt_listeners();
    loop {
        apply_metadata(&core.log, config, &core.metadata);
        let per_ip = config.security.connections_per_ip_max;
        let per_ip = core.node.in_force("max.connections.per.ip", per_ip);
        let kafka = core
            .node
            .in_force("max.connections", config.kafka.connections_max);
        for listening in &serving.kafka {
            listening.set_limits(kafka, per_ip);
        }
        for (listening, listener) in serving.mqtt.iter().zip(&mqtt) {
            listening.set_limits(listener.connections_max, per_ip);
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}
