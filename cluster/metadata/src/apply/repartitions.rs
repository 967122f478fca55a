//! Records where topics gain partitions, from feature level 8. See [`Repartition`].

use std::sync::Arc;

use mainstem_record::{Offset, TopicId};

use super::mqtt_routes::MQTT_ROUTE_OFFSETS_MAX;
use crate::{
    FeatureLevel,
    command::ApplyError,
    image::Image,
    mqtt_routes::{Boundary, Repartition, TopicOffsets},
};

/// Records that the topic `id` gains partitions, and drops the repartitions that order no stored
/// record.
pub(super) fn begin(image: &mut Image, id: TopicId) -> Result<(), ApplyError> {
    let is_internal = image.topic_by_id(id).is_none_or(|topic| topic.internal);
    if is_internal || image.feature_level < FeatureLevel::V8 {
        return Ok(());
    }

    let mut list = image.mqtt_routes.repartitions().to_vec();
    list.retain(|repartition| !is_spent(image, repartition));
    let offsets: usize = list.iter().map(|known| known.ends().len()).sum();
    if offsets >= MQTT_ROUTE_OFFSETS_MAX {
        return Err(ApplyError::MqttRouteLimit {
            what: "offsets at which topics have gained partitions".to_owned(),
            limit: MQTT_ROUTE_OFFSETS_MAX,
        });
    }

    list.push(Arc::new(Repartition {
        topic: id,
        boundary: Boundary::begun_at(image.version),
    }));
    store(image, list);
    Ok(())
}

/// Settles the repartition at `version`, if there is one that is not settled.
pub(super) fn settle(image: &mut Image, version: u64, offsets: &TopicOffsets) {
    let mut list = image.mqtt_routes.repartitions().to_vec();
    let found = list
        .iter_mut()
        .find(|known| known.boundary.version == version && !known.boundary.is_settled);
    let Some(repartition) = found else {
        return;
    };

    Arc::make_mut(repartition).boundary = Boundary {
        version,
        offsets: offsets.clone(),
        is_settled: true,
        is_fenced: true,
    };
    store(image, list);
}

/// Applies [`RouteChange::RestoreRepartitions`](crate::mqtt_routes::RouteChange::RestoreRepartitions).
pub(super) fn restore(image: &mut Image, topic: TopicId, ends: &[Vec<Offset>]) {
    if image.mqtt_routes.repartitions_of(topic).next().is_some() {
        return;
    }

    let mut list = image.mqtt_routes.repartitions().to_vec();
    for ends in ends {
        let boundary = Boundary {
            offsets: [(topic, ends.clone())].into(),
            is_settled: true,
            ..Boundary::begun_at(image.version)
        };
        list.push(Arc::new(Repartition { topic, boundary }));
    }
    store(image, list);
}

/// Drops the repartitions of a deleted topic.
pub(super) fn topic_deleted(image: &mut Image, id: TopicId) {
    if image.mqtt_routes.repartitions_of(id).next().is_none() {
        return;
    }

    let mut list = image.mqtt_routes.repartitions().to_vec();
    list.retain(|repartition| repartition.topic != id);
    store(image, list);
}

fn store(image: &mut Image, list: Vec<Arc<Repartition>>) {
    image.mqtt_routes = Arc::new(image.mqtt_routes.with_repartitions(list));
}

/// Returns whether no stored record precedes a repartition. A topic that is missing has yet to be
/// restored.
fn is_spent(image: &Image, repartition: &Repartition) -> bool {
    let Some(topic) = image.topic_by_id(repartition.topic) else {
        return false;
    };
    let mut partitions = topic.partitions.iter().zip(repartition.ends());
    repartition.boundary.is_settled && partitions.all(|(record, end)| record.log_start >= *end)
}
