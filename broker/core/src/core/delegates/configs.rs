//! Describes and changes the configs of topics, brokers and groups.

use std::sync::Arc;

use crate::{
    AlterOp, ConfigEntry, ConfigResource, TopicError,
    core::Core,
    rights::{Permit, op},
};

impl Core {
    /// Changes some configs of a resource and leaves the others.
    pub async fn alter_configs(
        self: &Arc<Self>,
        permit: Permit<op::AlterConfigs, &ConfigResource>,
        ops: Vec<(String, AlterOp, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        self.config_admin
            .alter_configs(permit, ops, validate_only)
            .await
    }

    /// Replaces all configs of a resource.
    pub async fn replace_configs(
        self: &Arc<Self>,
        permit: Permit<op::AlterConfigs, &ConfigResource>,
        configs: Vec<(String, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), TopicError> {
        self.config_admin
            .replace_configs(permit, configs, validate_only)
            .await
    }

    /// Describes all configs of a resource, or only the existing configs among `keys`.
    pub fn describe_configs(
        &self,
        permit: Permit<op::DescribeConfigs, &ConfigResource>,
        keys: Option<&[String]>,
    ) -> Result<Vec<ConfigEntry>, TopicError> {
        self.config_admin.describe_configs(permit, keys)
    }

    /// Whether `mqtt.presence.enable` is in force at this node.
    pub fn wants_presence(&self) -> bool {
        self.config_admin.wants_presence()
    }
}
