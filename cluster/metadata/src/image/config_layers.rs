//! Keeps the configs that users have set on a topic apart from those that the broker has chosen.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The two layers of which [`Topic::configs`](super::Topic::configs) is made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigLayers {
    /// The configs that users have set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub own: BTreeMap<String, String>,
    /// The broker's choices, which apply where `own` has no value. Nothing changes or removes one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub chosen: BTreeMap<String, String>,
}

impl ConfigLayers {
    /// Splits `configs` into those that the broker has chosen, and the others.
    pub fn split(
        configs: impl IntoIterator<Item = (String, String)>,
        is_chosen: impl Fn(&str, &String) -> bool,
    ) -> Self {
        let configs = configs.into_iter();
        let (chosen, own) = configs.partition(|(name, value)| is_chosen(name, value));
        Self { own, chosen }
    }

    /// Returns the configs that are in effect.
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
        Self { own, chosen }
    }
}
