//! Finds the labels that a read looks up in the log's index.

use mainstem_broker_mapping::{presence, topic::split_first_level};
use mainstem_log::LabelFilters;
use mainstem_metadata::Topic;

use super::Deliverer;
use crate::limits::INDEXED_FILTERS_MAX;

/// The MQTT topic filters of one subscriber, prepared so that log reads can skip other records by
/// the log's topic index.
#[derive(Debug, Default)]
pub(crate) struct ReadFilters {
    /// The filters to look up in the log's index of MQTT topics. `None` if the filters match
    /// everything, or are too many to look up.
    labels: Option<LabelFilters>,
    /// The first MQTT topic levels for which the subscriber has the filter `LEVEL/#`, and so needs
    /// every record of that level's Kafka topic.
    whole_levels: Vec<Box<str>>,
    /// True if a filter may match the `$SYS` alias of a presence record. The log indexes such a
    /// record only under the main MQTT topic.
    may_match_alias: bool,
}

// === impl ReadFilters ===

impl ReadFilters {
    pub(crate) fn new<'a>(filters: impl Iterator<Item = &'a str>) -> Self {
        let filters: Vec<&str> = filters.take(INDEXED_FILTERS_MAX + 1).collect();
        let matches_all = |filter: &&str| ["#", "+/#"].contains(filter);
        if filters.len() > INDEXED_FILTERS_MAX || filters.iter().any(matches_all) {
            return Self::default();
        }
        let levels = filters.iter().map(|filter| split_first_level(filter));
        let whole = levels.clone().filter(|(_, rest)| *rest == Some("#"));
        Self {
            whole_levels: whole.map(|(level, _)| Box::from(level)).collect(),
            may_match_alias: levels
                .clone()
                .any(|(level, _)| level == presence::ALIAS_LEVEL),
            labels: Some(LabelFilters::new(filters.iter().copied())),
        }
    }

    /// Returns the filters to look up in the log's index when reading the Kafka `topic`. Returns
    /// `None` if every record must be read.
    pub(crate) fn labels(&self, topic: &Topic) -> Option<&LabelFilters> {
        let is_whole = self.whole_levels.iter().any(|level| **level == *topic.name);
        if is_whole || (self.may_match_alias && topic.is_presence()) {
            return None;
        }

        self.labels.as_ref()
    }
}

// === impl Deliverer ===

impl Deliverer {
    /// Whether MQTT subscribers may get the records of a Kafka topic.
    pub(crate) fn is_readable(&self, topic: &Topic) -> bool {
        mainstem_broker_mqtt_base::is_readable(&self.core, topic)
    }
}
