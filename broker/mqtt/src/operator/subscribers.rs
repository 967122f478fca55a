//! Finds the few subscribers of a topic in a large fleet.
//!
//! A listing visits sessions in order and decodes each one, which takes seconds for a million. This
//! search visits the tables in any order, and reads only the filters.

use std::{collections::BTreeSet, sync::Arc};

use mainstem_broker_mapping::{
    replay,
    topic::{self, ParsedFilter},
};

use super::offline::OfflineSessions;
use crate::session::store::Sessions;

/// Whether a filter, which may begin with `$share` or `$replay`, may match a topic.
fn may_match(full: &str, name: &str) -> bool {
    if !full.starts_with('$') {
        return topic::matches(full, name);
    }
    match replay::parse_subscription(full) {
        Some((_, ParsedFilter::Plain(filter) | ParsedFilter::Shared { filter, .. })) => {
            topic::matches(filter, name)
        }
        None => true,
    }
}

/// Returns the first `count` client ids after `after` whose sessions at this node may subscribe to
/// the topic `name`.
pub(super) async fn first(
    sessions: &Sessions,
    name: &str,
    after: &str,
    count: usize,
) -> Vec<Arc<str>> {
    let mut found = BTreeSet::<Arc<str>>::new();
    let mut add = |id: &Arc<str>| {
        if **id > *after {
            found.insert(id.clone());
        }
        if found.len() > count {
            found.pop_last();
        }
    };

    for entries in sessions.entries.runs() {
        for entry in entries {
            let state = entry.state.lock();
            if state
                .subscriptions()
                .values()
                .any(|one| topic::matches(&one.filter, name))
            {
                add(&entry.client_id);
            }
        }
        tokio::task::yield_now().await;
    }

    let mut offline = OfflineSessions::new(sessions);
    loop {
        let step = offline.step_where(|id, stored| {
            if stored.filters().any(|full| may_match(full, name)) {
                add(id);
            }
            false
        });
        if step.is_none() {
            break;
        }
        tokio::task::yield_now().await;
    }

    found.into_iter().collect()
}
