//! Checks for topics that the new cluster has created before the restore.
//!
//! Such topics start at offset 0, and the store does not know every topic that the old cluster had.
//! Adding an offset gap later would not help: a consumer with an old offset would still skip the
//! records before the gap.

use mainstem_metadata::{Image, Topic};

use super::{Restore, RestoreError, plan::RestorePlan};
use crate::topics::OFFSET_GAP;

fn lacks_gap(topic: &Topic) -> bool {
    let mut newest = topic
        .partitions
        .iter()
        .filter_map(|record| record.segments.last());
    let is_restored = topic
        .partitions
        .iter()
        .any(|record| record.restored.is_some());
    !topic.internal && !is_restored && newest.any(|segment| segment.base.0 < OFFSET_GAP)
}

/// Returns the names of the topics that lack a restore's offset gap, or `None` if there are none.
fn early_topics(image: &Image, counts: impl Fn(&Topic) -> bool) -> Option<Vec<String>> {
    let mut names: Vec<String> = image
        .topics_by_id
        .values()
        .filter(|topic| lacks_gap(topic) && counts(topic))
        .map(|topic| topic.name.clone())
        .collect();
    names.sort_unstable();
    (!names.is_empty()).then_some(names)
}

impl Restore {
    /// Rejects a take-over of all topics if early topics exist that would get the offset gap if
    /// created after the restore.
    pub(super) fn check_no_early_topics(&self, plan: &RestorePlan) -> Result<(), RestoreError> {
        if plan.is_partial || plan.topics.is_empty() {
            return Ok(());
        }

        // The broker creates the presence topic at startup, and the restore of a backup replaces
        // that topic.
        match early_topics(&self.core.image(), |topic| !topic.is_presence()) {
            None => Ok(()),
            Some(names) => Err(RestoreError::EarlyTopics(names)),
        }
    }

    pub(super) fn warn_of_early_topics(&self) {
        let image = self.core.image();
        if let Some(names) = early_topics(&image, |_| true) {
            let names = names.join(", ");
            self.warn(format!(
                "these topics have no gap in their offsets: {names}; if the old cluster had topics \
                 with these names, reset their consumers"
            ));
        }
    }
}
