//! Answers requests for keys that Kafka can change at run time, but that only the node's
//! configuration sets in Mainstem.

use std::path::Path;

use mainstem_config::{Config, broker_key};

use super::Scope;
use crate::{error_code::ErrorCode, topics::TopicError};

const STORES: [&str; 2] = ["ssl.keystore.location", "ssl.truststore.location"];

/// Returns the `KEY` of `listener.name.NAME.KEY`. All Kafka listeners of a node share these
/// settings, so the name does not matter.
fn listener_key(name: &str) -> Option<&str> {
    let (_, key) = name.strip_prefix("listener.name.")?.split_once('.')?;
    Some(key)
}

/// Whether the request sets a listener's keystore or truststore to the path in use, which makes
/// Kafka reload the file. Such a request needs no action, because the node reads its TLS files
/// every few seconds.
///
/// # Errors
/// Fails if the request addresses all brokers, or names another path. Another path would let a
/// Kafka admin make the node read any file.
pub(super) fn is_reload(
    config: &Config,
    scope: Scope,
    name: &str,
    value: &str,
) -> Result<bool, TopicError> {
    let Some(key) = listener_key(name).filter(|key| STORES.contains(key)) else {
        return Ok(false);
    };
    let in_use = config.value_of(key).filter(|path| !path.is_empty());
    let message = if scope == Scope::Cluster {
        format!("{name} can only be altered for one broker")
    } else if in_use.is_some_and(|path| Path::new(&path) == Path::new(value.trim())) {
        return Ok(true);
    } else {
        format!(
            "{name} can only be set to the path in use: replace that file, or change {key} in the \
             node's configuration and restart"
        )
    };
    Err(TopicError::new(ErrorCode::InvalidRequest, message))
}

/// Builds the message for a config that is not dynamic. The message names the key of the node's
/// configuration, if there is one.
pub(super) fn rejection(name: &str) -> String {
    let ours = match name {
        "listeners" => Some("kafka.listen or kafka.listeners"),
        "advertised.listeners" => Some("kafka.advertise or kafka.advertised.listeners"),
        "broker.id" => Some("node.id"),
        "log.dir" | "log.dirs" => Some("data.dir"),
        _ => broker_key(listener_key(name).unwrap_or(name)).map(|key| key.name),
    };
    match ours {
        Some(key) if broker_key(key).is_some_and(|key| !key.read_only) => {
            format!("cannot update config {name} for one listener: set {key}")
        }
        Some(key) => format!(
            "cannot update config {name} dynamically: change {key} in the node's configuration and \
             restart"
        ),
        None => format!("unknown broker config {name}"),
    }
}
