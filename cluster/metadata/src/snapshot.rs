//! The stored form of an [`Image`].
//!
//! A snapshot is JSON with a format number. Topics are stored as a list sorted by name, and both
//! topic maps are built from that list. So equal images have equal bytes, and the two maps cannot
//! contradict each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::{OrdMap, Vector};
use mainstem_record::{BrokerId, Member, Offset, TopicId};
use serde::{Deserialize, Serialize};

use crate::{
    EpochFloors, FeatureLevel,
    error::StoreError,
    image::{Broker, ClockRecord, Complete, Image, Route, TierState, Topic},
    mqtt_routes::{Repartition, RouteTable},
    security::SecurityState,
};

/// The highest snapshot format that this build reads. Format 2 adds compacted segments
/// ([`crate::SegmentRecord::compaction`]), format 3 adds replicas, and format 4 adds feature
/// levels. An image is written in the format of its feature level.
pub(crate) const SNAPSHOT_FORMAT: u16 = FeatureLevel::LATEST.metadata_format();

/// The first format whose sealed segments list their complete replicas.
const COMPLETE_COPIES: u16 = 3;

/// The oldest format that this build reads; a later one only adds fields that may be absent.
const SNAPSHOT_FORMAT_MIN: u16 = 1;

/// The format number alone, which is decoded first because another format may have other fields.
#[derive(Deserialize)]
struct Format {
    format: u16,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Form {
    format: u16,
    version: u64,
    cluster_id: String,
    brokers: Vec<Broker>,
    topics: Vec<Arc<Topic>>,
    next_producer_id: i64,
    broker_configs: OrdMap<String, String>,
    routes: BTreeMap<String, Route>,
    // Fields of later levels are omitted while empty, which is always the case at level 1.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_first")]
    feature_level: FeatureLevel,
    #[serde(default, skip_serializing_if = "EpochFloors::is_empty")]
    epoch_floors: EpochFloors,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    offset_floor: Option<Offset>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    incarnation_floor: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gateway_generation: Option<u64>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    per_broker_configs: OrdMap<BrokerId, OrdMap<String, String>>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    group_configs: OrdMap<String, OrdMap<String, String>>,
    #[serde(default, skip_serializing_if = "SecurityState::is_unused")]
    security: SecurityState,
    #[serde(default, skip_serializing_if = "RouteTable::is_empty")]
    mqtt_routes: Arc<RouteTable>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    repartitions: Vec<Arc<Repartition>>,
    #[serde(default, skip_serializing_if = "TierState::is_unused")]
    tier: TierState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restore: Option<crate::RestoreState>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    links: OrdMap<String, Arc<crate::links::Link>>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    schemas: OrdMap<TopicId, Arc<crate::schemas::TopicSchema>>,
    #[serde(default, skip_serializing_if = "ClockRecord::is_unused")]
    clock: ClockRecord,
    #[serde(default, skip_serializing_if = "Vector::is_empty")]
    backup_claims: Vector<[uuid::Uuid; 2]>,
    #[serde(default, skip_serializing_if = "imbl::OrdSet::is_empty")]
    sparkplug_metrics: imbl::OrdSet<TopicId>,
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    mount_points: OrdMap<BrokerId, BTreeSet<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    level_9_since_ms: Option<i64>,
}

/// Encodes an image.
pub(crate) fn encode(image: &Image) -> Result<Vec<u8>, StoreError> {
    let topic = |id: &TopicId| image.topics_by_id.get(id).cloned();
    let form = Form {
        format: image.feature_level.metadata_format(),
        feature_level: image.feature_level,
        epoch_floors: image.epoch_floors.clone(),
        offset_floor: image.offset_floor,
        incarnation_floor: Some(image.incarnation_floor).filter(|floor| *floor > 0),
        gateway_generation: Some(image.gateway_generation).filter(|generation| *generation > 0),
        version: image.version,
        cluster_id: image.cluster_id.clone(),
        brokers: image.brokers.values().cloned().collect(),
        topics: image.topics.values().filter_map(topic).collect(),
        next_producer_id: image.next_producer_id,
        broker_configs: image.broker_configs.clone(),
        per_broker_configs: image.per_broker_configs.clone(),
        group_configs: image.group_configs.clone(),
        security: image.security.clone(),
        mqtt_routes: image.mqtt_routes.clone(),
        repartitions: image.mqtt_routes.repartitions().to_vec(),
        tier: image.tier.clone(),
        restore: image.restore,
        links: image.links.clone(),
        schemas: image.schemas.clone(),
        clock: image.clock.clone(),
        backup_claims: image.backup_claims.clone(),
        sparkplug_metrics: image.sparkplug_metrics.clone(),
        mount_points: image.mount_points.clone(),
        level_9_since_ms: image.level_9_since_ms,
        routes: image
            .routes
            .iter()
            .map(|(k, v)| (k.clone(), v.clone()))
            .collect(),
    };
    serde_json::to_vec(&form).map_err(damaged)
}

/// Decodes an image, and rebuilds the derived indexes.
pub(crate) fn decode(bytes: &[u8]) -> Result<Image, StoreError> {
    let Format { format } = serde_json::from_slice(bytes).map_err(damaged)?;
    if !(SNAPSHOT_FORMAT_MIN..=SNAPSHOT_FORMAT).contains(&format) {
        return Err(StoreError::SnapshotFormat {
            found: format,
            known: SNAPSHOT_FORMAT,
        });
    }

    let mut form: Form = serde_json::from_slice(bytes).map_err(damaged)?;
    if format < COMPLETE_COPIES {
        let brokers = &form.brokers;
        for topic in &mut form.topics {
            add_copies(Arc::make_mut(topic), brokers);
        }
    }

    let routes: imbl::OrdMap<_, _> = form.routes.into_iter().collect();
    Ok(Image {
        reverse_index: crate::image::ReverseIndex::of(&routes, &form.security),
        version: form.version,
        cluster_id: form.cluster_id,
        feature_level: form.feature_level,
        epoch_floors: form.epoch_floors,
        offset_floor: form.offset_floor,
        incarnation_floor: form.incarnation_floor.unwrap_or(0),
        gateway_generation: form.gateway_generation.unwrap_or(0),
        brokers: form
            .brokers
            .into_iter()
            .map(|broker| (broker.id, broker))
            .collect(),
        topics: form
            .topics
            .iter()
            .map(|topic| (topic.name.clone(), topic.id))
            .collect(),
        topic_index: crate::image::TopicIndex::of(&form.topics),
        topics_by_id: form
            .topics
            .into_iter()
            .map(|topic| (topic.id, topic))
            .collect(),
        next_producer_id: form.next_producer_id,
        broker_configs: form.broker_configs,
        per_broker_configs: form.per_broker_configs,
        group_configs: form.group_configs,
        security: form.security,
        mqtt_routes: Arc::new(form.mqtt_routes.with_repartitions(form.repartitions)),
        tier: form.tier,
        restore: form.restore,
        links: form.links,
        schemas: form.schemas,
        clock: form.clock,
        backup_claims: form.backup_claims,
        sparkplug_metrics: form.sparkplug_metrics,
        mount_points: form.mount_points,
        level_9_since_ms: form.level_9_since_ms,
        routes,
    })
}

/// Fills in the members that formats 1 and 2 imply. Every replica of a sealed segment holds a
/// complete, synced copy, whatever has happened to the broker since. The single replica of an open
/// segment is always in sync.
fn add_copies(topic: &mut Topic, brokers: &[Broker]) {
    let broker_of = |id| brokers.iter().find(|broker| broker.id == id);
    let replication_factor = topic.replication_factor.max(1);
    for partition in topic.partitions.iter_mut() {
        for segment in Arc::make_mut(partition).segments.iter_mut() {
            segment.min_insync = segment.min_insync.clamp(1, replication_factor);
            let replicas = segment.replicas.iter().filter_map(|id| broker_of(*id));
            if segment.state.is_open() {
                let isr = replicas.map(|broker| Member::new(broker.id, broker.incarnation));
                segment.isr = isr.collect();
            } else {
                let complete = replicas.map(|broker| Complete {
                    broker: broker.id,
                    incarnation: broker.incarnation,
                    durable: true,
                    corrupt: false,
                });
                segment.complete = complete.collect();
                segment.isr.clear();
            }
        }
    }
}

fn damaged(error: serde_json::Error) -> StoreError {
    StoreError::Decode {
        what: "snapshot",
        error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A topic with a sealed and an active segment as format 2 has it.
    const FORMAT_2: &str = r#"{"format":2,"version":9,"cluster_id":"","brokers":[{"id":1,
        "incarnation":3,"directory_id":"00000000-0000-0000-0000-000000000007","listeners":{}}],
        "topics":[{"id":"00000000-0000-0000-0000-000000000001","name":"t","internal":false,
        "origin":"Admin","replication_factor":1,"configs":{},"partitions":[{"log_start":0,
        "segments":[{"id":"00000000-0000-0000-0000-000000000002","base":0,"end":5,"epoch":0,
        "version":1,"state":"Sealed","leader":1,"leader_incarnation":1,"replicas":[1],
        "isr":[[1,1]],"min_insync":1,"bytes":9,"max_timestamp":1,"digest":null},
        {"id":"00000000-0000-0000-0000-000000000003","base":5,"end":null,"epoch":1,"version":0,
        "state":"Active","leader":1,"leader_incarnation":3,"replicas":[1],"isr":[[1,3]],
        "min_insync":2,"bytes":0,"max_timestamp":-1,"digest":null}]}]}],
        "next_producer_id":0,"broker_configs":{},"routes":{}}"#;

    #[test]
    fn format_2_says_that_replicas_of_sealed_segments_are_complete_and_durable() {
        let image = decode(FORMAT_2.as_bytes()).expect("decode");
        let topic = image.topic("t").expect("topic");
        let segments = &topic.partitions[0].segments;
        let now = Member::new(BrokerId(1), mainstem_record::Incarnation(3));
        let copy = segments[0].complete[0];
        assert_eq!((copy.member(), copy.durable), (now, true));
        assert!(segments[0].isr.is_empty() && segments[1].complete.is_empty());
        assert_eq!(
            (segments[1].isr.clone(), segments[1].min_insync),
            (vec![now], 1)
        );
        // In its present form it stays what it is.
        let bytes = encode(&image).expect("encode");
        assert_eq!(decode(&bytes).expect("decode"), image);
        let text = String::from_utf8(bytes).expect("JSON");
        for part in [
            r#"{"format":3,"version":9,"cluster_id":"","brokers":[{"id":1,"incarnation":3,"#,
            r#""roles":{"controller":true,"broker":true},"fenced":false,"draining":false,"#,
            r#""isr":[],"flush":"Os","complete":[{"broker":1,"incarnation":3,"durable":true}],"#,
            r#""isr":[{"broker":1,"incarnation":3}],"flush":"Os","min_insync":1,"#,
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn other_formats_and_cut_bytes_are_refused() {
        let bytes = encode(&Image::default()).expect("encode");
        assert_eq!(decode(&bytes).expect("decode"), Image::default());
        let text = String::from_utf8(bytes.clone()).expect("JSON");
        let earlier = text.replace("\"format\":3", "\"format\":1");
        assert_ne!(earlier, text);
        let read = decode(earlier.as_bytes()).expect("format 1");
        assert_eq!(read, Image::default());
        assert!(decode(&bytes[..bytes.len() - 1]).is_err());
        let error = decode(br#"{"format":99,"what":"ever"}"#).expect_err("format 99");
        assert!(matches!(
            error,
            StoreError::SnapshotFormat { found: 99, .. }
        ));
    }
}
