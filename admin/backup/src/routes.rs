//! Restores the MQTT routes, in the order in which the routes were changed.

use mainstem_broker_core::{
    Core,
    tier::{RouteAction, RouteConflict, RoutePlanner, RouteSource, SourceTopic, check_route_fits},
};
use mainstem_broker_mapping::loses_topics;
use mainstem_metadata::{
    Command, Image, Topic,
    mqtt_routes::{RouteChange, restore_order, topics_digest},
};

use super::{BackupError, Catalog};

fn planner(catalog: &Catalog) -> RoutePlanner<'_> {
    RoutePlanner {
        source: RouteSource::Backup,
        routes: &catalog.mqtt_routes,
    }
}

/// Fails if a route would take MQTT topics from a Kafka topic of this cluster, or if the restore
/// would reorder route changes that could block each other.
pub(super) fn check_routes(image: &Image, catalog: &Catalog) -> Result<(), RouteConflict> {
    for route in &catalog.mqtt_routes {
        check_route_fits(image, route, loses_topics, |_| true)?;
    }
    let topics: Vec<_> = catalog
        .topics
        .iter()
        .map(|topic| SourceTopic {
            name: &topic.name,
            id: topic.id,
            ends: topic.ends.iter().map(|&(end, _)| end).collect(),
        })
        .collect();
    planner(catalog).check_order(image, &topics, false)
}

/// Restores the backup's MQTT routes and repartitions, skipping the changes that this cluster
/// already has.
pub(super) async fn restore_routes(core: &Core, catalog: &Catalog) -> Result<(), BackupError> {
    let planner = planner(catalog);
    let is_new = |topic: &Topic| !catalog.has_topic(topic.id);
    let order = restore_order(&core.image(), planner.routes);
    for (at, route, step) in order {
        let image = core.image();
        let change = match planner.action(&image, at, step) {
            RouteAction::Skip | RouteAction::FilterTaken => continue,
            RouteAction::Amend(change) => change,
            RouteAction::Restore => {
                check_route_fits(&image, route, loses_topics, is_new)?;
                planner.restore(&image, at, topics_digest(&image))
            }
        };
        let command = Command::AlterMqttRoutes { change };
        core.metadata.propose(command).await?;
    }

    for topic in &catalog.topics {
        if topic.repartitions.is_empty() || core.image().topic_by_id(topic.id).is_none() {
            continue;
        }
        let change = RouteChange::RestoreRepartitions {
            topic: topic.id,
            ends: topic.repartitions.clone(),
        };
        let command = Command::AlterMqttRoutes { change };
        core.metadata.propose(command).await?;
    }
    Ok(())
}
