//! Shares start offsets among the filters of one SUBSCRIBE, and among consecutive subscriptions, to
//! save lookups and memory.

use std::collections::HashMap;

use mainstem_broker_mapping::topic::split_first_level;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_metadata::Image;

use super::Subscriptions;
use crate::{
    session::state::{SessionEntry, subscription::Subscription},
    starts::Starts,
};

/// The start offsets that were found for the filters of one SUBSCRIBE, by first topic level. The
/// first level alone decides the partitions.
pub(crate) type KnownStarts = HashMap<String, Starts>;

// === impl Starts ===

impl Starts {
    /// Returns the start offsets and open transactions of an existing subscription.
    pub(crate) fn of(subscription: &Subscription) -> Self {
        Self {
            offsets: subscription.starts.clone(),
            in_progress: subscription.in_progress.clone(),
            unanswered: Vec::new(),
        }
    }
}

// === impl Subscriptions ===

impl Subscriptions {
    /// Returns the offsets at which a new subscription to `filter` starts, reusing the offsets
    /// `known` from earlier filters of the same SUBSCRIBE.
    pub(crate) async fn starts_of(
        &self,
        entry: &SessionEntry,
        image: &Image,
        filter: &str,
        known: &KnownStarts,
    ) -> Result<Starts, PublishError> {
        let (level, _) = split_first_level(filter);
        let is_enough = |starts: &Starts| {
            !starts
                .unanswered
                .iter()
                .any(|id| self.starts.depends_on(image, filter, *id))
        };
        let asked = match known.get(level) {
            Some(starts) if is_enough(starts) => return Ok(starts.clone()),
            // Ask for the whole level, so that a level is looked up at most twice.
            Some(_) => format!("{level}/#"),
            None => filter.to_owned(),
        };
        let mut starts = Box::pin(self.starts.find(image, &asked)).await?;
        starts.offsets = entry.state.lock().share_starts(starts.offsets);
        Ok(starts)
    }
}
