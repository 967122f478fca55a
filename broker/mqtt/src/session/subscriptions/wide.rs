//! Resumes a session with a wide filter, such as `+/ID/cmd`, which follows every Kafka topic.
//!
//! Most topics have nothing for the session. The session joins all tails in one pass, and gets a
//! cursor only in the partitions whose sketches allow a match.

use mainstem_broker_follower::StartAt;

use super::Subscriptions;
use crate::{
    delivery::Levels,
    session::state::{SessionEntry, SessionState, subscription::Subscription},
};

/// The most subscriptions of a session for which the sketches are compared.
const SUBSCRIPTIONS_MAX: usize = 32;

impl Subscription {
    /// Whether the subscription is plain, and each of its granted filters begins with `+`.
    pub(super) fn is_wide(&self) -> bool {
        self.is_plain()
            && self.is_granted()
            && self.filters().iter().all(|filter| filter.starts_with('+'))
    }
}

/// Returns the literal levels of each plain filter, if the session has a wide subscription that
/// sketches can help.
fn wanted_levels(state: &SessionState) -> Option<Vec<Levels>> {
    let all = state.subscriptions();
    if all.len() > SUBSCRIPTIONS_MAX || !all.values().any(|one| one.is_wide()) {
        return None;
    }
    let plain = all.values().filter(|one| one.is_plain());
    let filters = plain.flat_map(|one| one.filters());
    filters.map(|filter| Levels::of_filter(filter)).collect()
}

impl Subscriptions {
    /// Keeps the tails of a wide session that is about to go offline. Most devices return within
    /// seconds, and would otherwise start a dispatcher and read the log for each partition again.
    pub(super) fn keep_wide(&self, entry: &SessionEntry) {
        let may_return = {
            let state = entry.state.lock();
            state.is_persistent() && wanted_levels(&state).is_some()
        };
        if may_return {
            self.delivery.all_tails(&self.core.image());
        }
    }

    /// Extends the sketches back to the positions of a wide session that is about to resume.
    pub(crate) async fn prepare_wide(&self, entry: &SessionEntry) {
        let positions = {
            let state = entry.state.lock();
            wanted_levels(&state).map(|_| state.inbox().positions())
        };
        if let Some(positions) = positions {
            self.delivery.extend_sketches(&positions).await;
        }
    }

    /// Follows the topics of the session's wide subscriptions, which must already be in the trie.
    /// Returns false if the caller has to follow them one by one.
    pub(super) fn resume_wide(&self, entry: &SessionEntry) -> bool {
        let Some(wanted) = wanted_levels(&entry.state.lock()) else {
            return false;
        };

        let image = self.core.image();
        let all = self.delivery.all_tails(&image);
        let mut left: Vec<_> = {
            let mut state = entry.state.lock();
            // Retained messages must precede live ones, and a fenced node may lack a change of routes.
            if !state.is_online()
                || state.inbox().retained().is_some()
                || self.core.replication.may_be_fenced()
            {
                return false;
            }
            if !state.follow_all(&all.topics, all.has_none(&wanted)) {
                return false;
            }
            let follower = state.inbox().follower();
            follower.deferred().map(|id| id.topic).collect()
        };

        left.dedup();
        for topic in left.into_iter().filter_map(|id| image.topic_by_id(id)) {
            self.follow_topic(entry, &image, topic, StartAt::Resumed);
        }
        true
    }
}
