//! Builds the part of the metadata that a manifest records for a restore. This module does no I/O,
//! and reads only the clock.

use mainstem_config::{OVERFLOW_TOPIC, TopicConfig};
use mainstem_env::Env;
use mainstem_metadata::{
    ConfigLayers, Image, InnerGaps, RouteTarget, Topic, TopicOrigin, mqtt_routes::MqttRoute,
};
use mainstem_record::{Offset, PartitionId};
use mainstem_tier::{Origin, TopicDescription};
use serde::{Deserialize, Serialize};

use super::RetentionLimits;

/// The most gaps of a topic that each of its manifests repeats.
const GAPS_MAX: usize = 256;

/// The content of [`TopicDescription::details`]. Unknown fields are ignored, so a later version may
/// add fields.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Details {
    pub(super) origin: TopicOrigin,
    /// All MQTT routes, because any route may decide the MQTT topic of a record. The boundaries
    /// hold only this topic's offsets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) routes: Vec<MqttRoute>,
    /// The ends of the partitions at each increase of their count. From feature level 8.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) repartitions: Vec<Vec<Offset>>,
    /// For the overflow topic, the first levels that are stored there. Empty for other topics.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) overflow_levels: Vec<String>,
    /// The effective retention, which may come from the brokers' defaults. A restore does not bring
    /// those defaults back.
    #[serde(default)]
    pub(super) retention: Option<RetentionLimits>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) layers: Option<ConfigLayers>,
    /// The offsets without records, which a restore must not count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) gaps: Vec<(PartitionId, InnerGaps)>,
    /// Whether the Denies on Sparkplug messages apply to the topic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_sparkplug_metrics: bool,
    /// Whether the topic has a schema, which a restore loses. `None` in a manifest that was
    /// written below feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) has_schema: Option<bool>,
}

/// Returns the description of a topic. A partition whose manifest has a different description
/// commits a new manifest.
pub(crate) fn describe(image: &Image, topic: &Topic, config: &TopicConfig) -> TopicDescription {
    let routes = image.mqtt_routes.with_closures().map(|route| {
        let mut route = MqttRoute::clone(route);
        for boundary in route.removed.iter_mut().chain([&mut route.added]) {
            boundary.offsets.retain(|id, _| *id == topic.id);
        }
        route
    });
    let mut details = Details {
        origin: topic.origin,
        routes: routes.collect(),
        repartitions: image.mqtt_routes.repartition_ends(topic.id),
        overflow_levels: Vec::new(),
        retention: Some(RetentionLimits::of(config)),
        layers: topic.layers.as_deref().cloned(),
        gaps: image.inner_gaps(topic),
        has_sparkplug_metrics: image.sparkplug_metrics.contains(&topic.id),
        has_schema: Some(image.schemas.contains_key(&topic.id)),
    };

    let mut count = 0;
    details.gaps.retain(|(_, gaps)| {
        count += gaps.skipped.len() + gaps.thinned.len();
        count <= GAPS_MAX
    });

    if topic.name == OVERFLOW_TOPIC {
        details.overflow_levels = image
            .routes
            .iter()
            .filter(|(_, route)| route.target == RouteTarget::Overflow)
            .map(|(level, _)| level.clone())
            .collect();
    }

    TopicDescription {
        name: topic.name.clone(),
        partitions: i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX),
        replication_factor: topic.replication_factor,
        configs: topic.configs.clone().into_iter().collect(),
        details: serde_json::to_string(&details).expect("all map keys are strings"),
    }
}

/// The origin of a manifest that is written from `image`.
pub(crate) fn origin(env: &Env, image: &Image) -> Origin {
    Origin {
        cluster_id: image.cluster_id.clone(),
        metadata_version: image.version,
        wall_ms: env.wall_ms(),
        next_producer_id: image.next_producer_id,
    }
}
