//! Validates the configs of tiered topics. The rules are Kafka's, and apply only to a topic that is
//! tiered.

use std::collections::BTreeMap;

use mainstem_config::TopicConfig;
use mainstem_metadata::{ApplyError, Image, Topic, TopicOrigin};

use super::ConfigAdmin;
use crate::{
    error_code::ErrorCode,
    tier::tiered_topics,
    topics::{NewTopic, TopicError},
};

pub(in crate::topics) const REMOTE_STORAGE: &str = "remote.storage.enable";

fn invalid(message: impl Into<String>) -> Result<(), TopicError> {
    Err(TopicError::new(ErrorCode::InvalidConfig, message.into()))
}

// === impl ConfigAdmin ===

impl ConfigAdmin {
    /// Whether `mainstem.tier.new.topics` tiers a new topic that does not set
    /// `remote.storage.enable`.
    pub(in crate::topics) fn tiers_new_topic(&self, new: &NewTopic) -> bool {
        self.node.config.tier.new_topics
            && new.origin != TopicOrigin::Internal
            && !self
                .partitions
                .resolve_topic_config(&new.configs, false)
                .cleanup
                .compact
    }

    /// Checks a topic's future `configs`, whose values are already valid, against the tiering
    /// rules. `before` is `None` for a new topic.
    pub(in crate::topics) fn check_tiering(
        &self,
        before: Option<&Topic>,
        configs: &BTreeMap<String, String>,
    ) -> Result<(), TopicError> {
        let is_internal = before.is_some_and(|topic| topic.internal);
        let was_tiered = before.is_some_and(Topic::is_tiered);
        let config = self.partitions.resolve_topic_config(configs, is_internal);
        if !config.remote_storage_enable {
            return if was_tiered && !config.remote_log_delete_on_disable {
                invalid(ApplyError::TierDeletionNotAllowed.to_string())
            } else {
                Ok(())
            };
        }

        // The retention of an already tiered topic can still be changed.
        if !was_tiered && !self.node.config.tier.enable {
            return invalid(
                "tiered storage is disabled on this broker: remote.storage.enable needs \
                 remote.log.storage.system.enable",
            );
        }
        if is_internal {
            return invalid("an internal topic cannot be tiered (remote.storage.enable)");
        }
        if config.cleanup.compact {
            return invalid(ApplyError::TieredAndCompacted.to_string());
        }

        check_local_retention(&config, configs)
    }
}

/// Checks a topic's own local retention against total retention. A broker's default is capped and
/// not checked, because the default must not prevent a short retention.
fn check_local_retention(
    config: &TopicConfig,
    own: &BTreeMap<String, String>,
) -> Result<(), TopicError> {
    for (unit, local, total) in [
        ("ms", config.local_retention_ms, config.retention_ms),
        (
            "bytes",
            config.local_retention_bytes,
            config.retention_bytes,
        ),
    ] {
        let name = format!("local.retention.{unit}");
        if !own.contains_key(&name) || local == -2 || local == total.max(-1) {
            continue;
        }
        if total >= 0 && (local == -1 || local > total) {
            return invalid(format!(
                "{name} = {local} must not exceed retention.{unit}, which is {total}"
            ));
        }
        if config.remote_log_copy_disable {
            return invalid(format!(
                "with remote.log.copy.disable, new segments stay local: {name} must be -2 or equal \
                 retention.{unit}"
            ));
        }
    }
    Ok(())
}

/// Rejects a default `cleanup.policy` that would compact a tiered topic.
pub(super) fn check_default_cleanup(image: &Image, policy: &str) -> Result<(), TopicError> {
    if !policy.split(',').any(|word| word.trim() == "compact") {
        return Ok(());
    }
    // The message does not name the topic, because the caller may have no right to see that name.
    if tiered_topics(image).any(|topic| !topic.configs.contains_key("cleanup.policy")) {
        invalid(
            "log.cleanup.policy would compact tiered topics: set cleanup.policy=delete on them first",
        )
    } else {
        Ok(())
    }
}
