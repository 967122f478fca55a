//! The files that a node contributes to a debug bundle.
//!
//! Users attach the bundle to public reports. So nothing here reads the log, which holds all records,
//! users and sessions, and each part of the metadata is included by name.

use mainstem_admin_types::debug::{Content, File};
use mainstem_config::{BrokerKey, Config, ConfigKind, broker_keys};
use mainstem_metadata::{FeatureLevel, Image, PartitionRecord};
use mainstem_process::{escape, logging};
use mainstem_record::BrokerId;
use prometheus::TextEncoder;
use serde_json::{Value, json};

use crate::{Admin, Started, cluster_status, reply::Rejection, status};

/// The maximum size of a file.
const FILE_BYTES_MAX: usize = 15 << 20;
const _: () = assert!(FILE_BYTES_MAX + 2 <= mainstem_peers::BODY_BYTES_MAX);

fn version() -> Value {
    let system = rustix::system::uname();
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "commit": mainstem_process::commit::get(),
        "feature_level_supported": FeatureLevel::LATEST.0,
        "debug_build": cfg!(debug_assertions),
        "architecture": std::env::consts::ARCH,
        "kernel": system.release().to_string_lossy(),
        "cores": mainstem_env::core_count(),
    })
}

/// Lists every key with its effective value. The value of a secret is null.
fn config(config: &Config, image: &Image) -> Value {
    let mut config = config.clone();
    config.cluster.listen = config.cluster.listen_address();
    let entry = |key: &BrokerKey| {
        let dynamic = image.dynamic_config(BrokerId(config.node_id), key.name);
        let (value, source) = match (dynamic, config.configured_value_of(key.name)) {
            (Some(value), _) => (value.clone(), "dynamic"),
            (None, Some(value)) => (value, "static"),
            (None, None) => (key.default.clone(), "default"),
        };
        let value = (key.kind != ConfigKind::Password).then(|| escape::without_url_secrets(&value));
        let shown = json!({ "value": value, "source": source });
        (key.name.to_owned(), shown)
    };
    Value::Object(broker_keys().iter().map(entry).collect())
}

fn cluster(node: &Started) -> Value {
    let image = node.metadata.image();
    let quorum = node.metadata.status();
    json!({
        "status": cluster_status::status(BrokerId(node.config.node_id), &image, &quorum),
        "nodes": cluster_status::nodes(&image, &quorum),
    })
}

/// The lines of the metadata file. Older segments come last, so truncation drops them first.
fn metadata(image: &Image) -> impl Iterator<Item = Value> {
    let whole = json!({
        "kind": "cluster",
        "version": image.version,
        "cluster_id": image.cluster_id,
        "feature_level": image.feature_level.0,
        "brokers": image.brokers.values().collect::<Vec<_>>(),
        "incarnation_floor": image.incarnation_floor,
        "gateway_generation": image.gateway_generation,
        "epoch_floors": image.epoch_floors,
        "offset_floor": image.offset_floor,
        "next_producer_id": image.next_producer_id,
        "group_configs": image.group_configs,
        "mqtt_routes": *image.mqtt_routes,
        "tier": image.tier,
        "restoring": image.is_restoring(),
        "counts": {
            "mqtt_first_levels": image.routes.len(),
            "acls": image.security.acls.len(),
            "quotas": image.security.quotas.len(),
            "bans": image.security.bans.len(),
        },
    });

    let topics = image.topics_by_id.values().map(|topic| {
        json!({
            "kind": "topic",
            "topic": topic.name,
            "id": topic.id,
            "internal": topic.internal,
            "origin": topic.origin,
            "replication_factor": topic.replication_factor,
            "configs": topic.configs,
        })
    });

    let heads = partitions(image).map(|(topic, index, partition)| {
        json!({
            "kind": "partition",
            "topic": topic,
            "partition": index,
            "log_start": partition.log_start,
            "first_epoch": partition.first_epoch,
            "preferred_leader": partition.preferred_leader,
            "assignment": partition.assignment,
            "tier": partition.tier,
            "segments": partition.segments.len(),
            "last_segment": partition.segments.last(),
        })
    });

    let older = partitions(image).flat_map(|(topic, index, partition)| {
        let segments = partition.segments.iter().rev().skip(1);
        segments.map(move |segment| {
            json!({ "kind": "segment", "topic": topic, "partition": index, "segment": segment })
        })
    });

    std::iter::once(whole)
        .chain(topics)
        .chain(heads)
        .chain(older)
}

/// Lists each partition with the topic's name and the partition's index.
fn partitions(image: &Image) -> impl Iterator<Item = (&str, usize, &PartitionRecord)> {
    image.topics_by_id.values().flat_map(|topic| {
        let indexed = topic.partitions.iter().enumerate();
        indexed.map(move |(index, partition)| (topic.name.as_str(), index, &**partition))
    })
}

/// Renders the file. This is slow for a large cluster, so call it off the threads that serve
/// clients.
pub(super) fn render(file: File, admin: &Admin) -> Result<Content, Rejection> {
    let node = admin.node()?;
    let image = node.metadata.image();
    Ok(match file {
        File::Version => content_of_json(&version()),
        File::Config => content_of_json(&config(&node.config, &image)),
        File::Status => content_of_json(&status::status_of(node)),
        File::Cluster => content_of_json(&cluster(node)),
        File::Warnings => content_of_json_lines(logging::warnings().into_iter()),
        File::Metrics => {
            node.process.refresh();
            let text = TextEncoder::new()
                .encode_to_string(&admin.registry.gather())
                .map_err(super::unavailable)?;
            content_of_lines(text.lines(), FILE_BYTES_MAX)
        }
        File::Metadata => content_of_json_lines(metadata(&image)),
    })
}

fn content_of_json(value: &Value) -> Content {
    content_of_lines(escape::json(&format!("{value:#}")).lines(), FILE_BYTES_MAX)
}

fn content_of_json_lines(values: impl Iterator<Item = Value>) -> Content {
    let lines = values.map(|value| escape::json(&value.to_string()));
    content_of_lines(lines, FILE_BYTES_MAX)
}

/// Takes whole lines until one does not fit.
fn content_of_lines(lines: impl Iterator<Item: AsRef<str>>, bytes_max: usize) -> Content {
    let mut content = Content::default();
    for line in lines {
        let line: &str = line.as_ref();
        if content.text.len() + line.len() >= bytes_max {
            content.truncated = true;
            break;
        }
        content.text.push_str(line);
        content.text.push('\n');
    }
    content
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_truncated_after_a_whole_line() {
        let within = |bytes_max| {
            let content = content_of_lines(["one", "two"].into_iter(), bytes_max);
            (content.text, content.truncated)
        };
        assert_eq!(within(8), ("one\ntwo\n".to_owned(), false));
        assert_eq!(within(7), ("one\n".to_owned(), true));
    }

    #[test]
    fn a_dynamic_value_is_the_effective_one() {
        const KEY: &str = "log.retention.ms";
        let mut image = Image::default();
        let shown = |image: &Image| config(&Config::default(), image)[KEY].clone();
        assert_eq!(shown(&image)["source"], "default");
        image.broker_configs.insert(KEY.to_owned(), "7".to_owned());
        assert_eq!(shown(&image), json!({ "value": "7", "source": "dynamic" }));
    }
}
