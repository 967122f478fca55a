//! Validates the values of topic configs before the values are stored in the metadata.

use std::collections::BTreeMap;

use mainstem_config::{BATCH_BYTES_MAX, HISTORY_COMPRESSION_CONFIG, validate_topic};
use mainstem_metadata::{
    FeatureLevel, Image,
    apply::{CONFIG_VALUE_BYTES_MAX, DELETION_PROTECTION_CONFIG},
};

use super::INTERNAL_SEGMENT_BYTES;
use crate::{error_code::ErrorCode, topics::TopicError};

/// Validates a topic's configs as a whole. The error's message names every fault.
pub(crate) fn check_values(configs: &BTreeMap<String, String>) -> Result<(), TopicError> {
    if let Some((name, _)) = configs
        .iter()
        .find(|(_, value)| value.len() > CONFIG_VALUE_BYTES_MAX)
    {
        let message = format!("the value of {name} exceeds {CONFIG_VALUE_BYTES_MAX} bytes");
        return Err(TopicError::new(ErrorCode::InvalidConfig, message));
    }
    validate_topic(configs).map_err(|faults| {
        let faults: Vec<String> = faults
            .iter()
            .map(|fault| format!("{} = '{}': {}", fault.key, fault.value, fault.reason))
            .collect();
        TopicError::new(ErrorCode::InvalidConfig, faults.join("; "))
    })
}

/// Rejects valid configs that some node of the cluster cannot read, because that node would apply
/// the default instead.
pub(crate) fn check_feature_level(
    image: &Image,
    configs: &BTreeMap<String, String>,
) -> Result<(), TopicError> {
    let unsupported = configs
        .iter()
        .find(|(name, value)| feature_level(name, value.trim()) > image.feature_level);
    match unsupported {
        Some((name, value)) => Err(TopicError::new(
            ErrorCode::InvalidConfig,
            format!("{name} = '{value}' needs all nodes of the cluster to be upgraded"),
        )),
        None => Ok(()),
    }
}

/// Returns the lowest feature level whose nodes can read a valid value.
fn feature_level(name: &str, value: &str) -> FeatureLevel {
    let number = || value.parse::<i64>().unwrap_or_default();
    let is_pair = |item: &str| {
        let mut ids = item.trim().split(':');
        ids.all(|id| id.parse::<i32>().is_ok())
    };

    let is_v2 = match name {
        INTERNAL_SEGMENT_BYTES | "mqtt.retained" => true,
        "cleanup.policy" => value.is_empty(),
        "compression.type" => value != "producer",
        "index.interval.bytes" => number() < 1024,
        "max.message.bytes" => number().unsigned_abs() > BATCH_BYTES_MAX as u64,
        "min.cleanable.dirty.ratio" => value.parse::<f64>().is_err(),
        "retention.bytes" => number() < -1,
        "remote.storage.enable" | "remote.log.copy.disable" | "remote.log.delete.on.disable" => {
            value.eq_ignore_ascii_case("true")
        }
        "leader.replication.throttled.replicas" | "follower.replication.throttled.replicas" => {
            !matches!(value, "" | "*") && !value.split(',').all(is_pair)
        }
        _ => false,
    };

    if name == DELETION_PROTECTION_CONFIG || name == HISTORY_COMPRESSION_CONFIG {
        FeatureLevel::V3
    } else if is_v2 {
        FeatureLevel::V2
    } else {
        FeatureLevel::V1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_level_1_cannot_read_wait_for_level_2() {
        let check = |feature_level, name: &str, value: &str| {
            let image = Image {
                feature_level,
                ..Image::default()
            };
            let configs = BTreeMap::from([(name.to_owned(), value.to_owned())]);
            check_values(&configs).expect("valid");
            check_feature_level(&image, &configs).map_err(|error| error.code)
        };
        for (name, old, new) in [
            ("cleanup.policy", "compact", " "),
            ("compression.type", " producer ", "lz4"),
            ("index.interval.bytes", "1024", "1023"),
            ("max.message.bytes", "16773120", "16773121"),
            ("min.cleanable.dirty.ratio", "0.5", "0.5d"),
            ("retention.bytes", "-1", "-2"),
            ("remote.storage.enable", "false", "true"),
            ("remote.log.copy.disable", "false", "TRUE"),
            ("remote.log.delete.on.disable", "false", "true"),
            ("leader.replication.throttled.replicas", "0:1, 1:2", "0:1,"),
            (
                "follower.replication.throttled.replicas",
                "*",
                "99999999999:1",
            ),
        ] {
            assert_eq!(check(FeatureLevel::V1, name, old), Ok(()), "{name}");
            let rejected = Err(ErrorCode::InvalidConfig);
            assert_eq!(check(FeatureLevel::V1, name, new), rejected, "{name}");
            assert_eq!(check(FeatureLevel::V2, name, new), Ok(()), "{name}");
        }
        assert!(check(FeatureLevel::V1, INTERNAL_SEGMENT_BYTES, "-1").is_err());
        assert!(check(FeatureLevel::V1, "mqtt.retained", "last-value").is_err());
        assert!(check(FeatureLevel::V2, "mqtt.retained", "last-value").is_ok());
        assert!(check(FeatureLevel::V2, DELETION_PROTECTION_CONFIG, "true").is_err());
        assert!(check(FeatureLevel::V2, HISTORY_COMPRESSION_CONFIG, "gzip").is_err());
        assert!(check(FeatureLevel::V3, HISTORY_COMPRESSION_CONFIG, "gzip").is_ok());
        assert!(check(FeatureLevel::V3, DELETION_PROTECTION_CONFIG, "true").is_ok());
    }
}
