//! Checks for topics that the new cluster has created before the restore.
//!
//! Such topics start at offset 0, and the store does not know every topic that the old cluster had.
//! Adding an offset gap later would not help: a consumer with an old offset would still skip the
//! records before the gap.

use mainstem_metadata::{FeatureLevel, Image, Topic};

use super::{Restore, plan::RestorePlan, rejected};
use crate::topics::{OFFSET_GAP, TopicError};

fn lacks_gap(topic: &Topic) -> bool {
    let mut newest = topic
        .partitions
        .iter()
        .filter_map(|record| record.segments.last());
    !topic.internal && newest.any(|segment| segment.base.0 < OFFSET_GAP)
}

/// Returns the names of the topics that lack a restore's offset gap, or `None` if there are none.
fn early_topics(image: &Image, counts: impl Fn(&Topic) -> bool) -> Option<String> {
    let topics = image.topics_by_id.values();
    let early = topics.filter(|topic| lacks_gap(topic) && counts(topic));
    let mut names: Vec<&str> = early.map(|topic| topic.name.as_str()).collect();
    names.sort_unstable();
    (!names.is_empty()).then(|| names.join(", "))
}

impl Restore {
    /// Rejects a take-over of all topics if early topics exist that would get the offset gap if
    /// created after the restore.
    pub(super) fn check_no_early_topics(&self, plan: &RestorePlan) -> Result<(), TopicError> {
        let image = self.core.image();
        let applies =
            !plan.is_partial && !plan.topics.is_empty() && image.feature_level >= FeatureLevel::V3;
        // The broker creates the presence topic at startup, and the restore of a backup replaces
        // that topic.
        match early_topics(&image, |topic| !topic.is_presence()).filter(|_| applies) {
            None => Ok(()),
            Some(names) => Err(rejected(format!(
                "these topics may use offsets that the old cluster has used, so its consumers would \
                 skip records: {names}; delete them and create them after the restore, or keep \
                 them with --topic or with --force, which does not check that the old cluster has \
                 stopped"
            ))),
        }
    }

    pub(super) fn warn_of_early_topics(&self) {
        let image = self.core.image();
        if image.feature_level < FeatureLevel::V3 {
            self.warn(
                "topics that are created below feature level 3 may use offsets of the old cluster; \
                 reset their consumers"
                    .to_owned(),
            );
        }
        if let Some(names) = early_topics(&image, |_| true) {
            self.warn(format!(
                "these topics have no gap in their offsets: {names}; if the old cluster had topics \
                 with these names, reset their consumers"
            ));
        }
    }
}
