//! Keeps the configs that users have set on a topic apart from those that the broker has chosen.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::FeatureLevel;

/// The two layers of which [`Topic::configs`](super::Topic::configs) is made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigLayers {
    /// The configs that users have set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub own: BTreeMap<String, String>,
    /// The broker's choices, which apply where `own` has no value. Only a higher cluster-wide
    /// `min.insync.replicas` removes one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub chosen: BTreeMap<String, String>,
    /// The chosen retentions that a user has deleted. Such a choice applies only while the broker's
    /// default would keep less. Empty below feature level 6.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub reset: BTreeSet<String>,
    /// Whether the broker has chosen the replication factor of a topic that an admin request has
    /// created, and so raises it as the cluster grows. False below feature level 9.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grows: bool,
}

impl ConfigLayers {
    /// The retentions that the broker may choose.
    pub const RETENTIONS: [&'static str; 3] =
        ["retention.ms", "retention.bytes", "delete.retention.ms"];

    /// Splits `configs` into those that the broker has chosen, and the others.
    pub fn split(
        configs: impl IntoIterator<Item = (String, String)>,
        is_chosen: impl Fn(&str, &String) -> bool,
    ) -> Self {
        let (chosen, own) = configs
            .into_iter()
            .partition(|(name, value)| is_chosen(name, value));
        Self {
            own,
            chosen,
            ..Self::default()
        }
    }

    /// Applies a user's change in a cluster at `level`: first `delete`, and then `set`.
    pub fn alter(
        &mut self,
        set: &BTreeMap<String, String>,
        delete: &[String],
        level: FeatureLevel,
    ) {
        for name in delete {
            self.own.remove(name);
            if level >= FeatureLevel::V6
                && Self::RETENTIONS.contains(&name.as_str())
                && self.chosen.contains_key(name)
            {
                self.reset.insert(name.clone());
            }
        }
        self.own.extend(set.clone());
    }

    /// Returns the user's configs over the broker's choices.
    pub fn merged(&self) -> BTreeMap<String, String> {
        let mut merged = self.chosen.clone();
        merged.extend(self.own.clone());
        merged
    }

    /// Returns the layers of a topic to which a restore has given `configs`.
    pub(crate) fn fitted_to(&self, configs: &BTreeMap<String, String>) -> Self {
        let mut own = configs.clone();
        own.retain(|name, value| {
            self.own.contains_key(name) || self.chosen.get(name) != Some(value)
        });
        let mut chosen = self.chosen.clone();
        chosen.retain(|name, _| configs.contains_key(name));
        Self {
            own,
            chosen,
            ..self.clone()
        }
    }
}
