//! This node's part of the listings of clients, sessions and subscriptions.

use std::{ops::Bound, sync::Arc, vec};

use mainstem_admin_types::mqtt::{Selection, Session, Subscription};
use mainstem_broker_core::query::{
    keys::{split_subscription_key, subscription_key},
    page::{Collector, Item, Range, Scan},
};
use mainstem_broker_mapping::topic;

use super::{
    sessions::{Scope, SessionAdmin},
    subscribers,
};

/// The number of a session's subscriptions that an operator's listing reads while holding the
/// session's lock. Other tasks run in between.
const STEP: usize = 256;
/// The number of sessions beyond a page's limit after which a search by topic assumes that
/// subscribers are rare, and skips the other sessions.
const ORDERED_MAX: usize = 1_000;

/// An iterator over the client ids of this node's MQTT sessions, in sorted order.
pub(super) struct ClientIds<'a> {
    sessions: &'a SessionAdmin,
    scope: Scope,
    /// The position of the next read. `None` if `read` has all remaining ids.
    from: Option<Bound<Arc<str>>>,
    read: vec::IntoIter<Arc<str>>,
}

impl<'a> ClientIds<'a> {
    pub(super) fn new(sessions: &'a SessionAdmin, from: Bound<&str>, scope: Scope) -> Self {
        Self {
            sessions,
            scope,
            from: Some(from.map(Arc::from)),
            read: Vec::new().into_iter(),
        }
    }

    /// Creates an iterator over this node's MQTT client ids that begins where the requested page of
    /// a listing does: after the cursor, and not before the selected prefix.
    pub(super) fn of_page(
        sessions: &'a SessionAdmin,
        of: &Selection,
        scope: Scope,
        range: &Range,
    ) -> Self {
        let after = range.after.as_deref().filter(|after| **after >= *of.prefix);
        let from = after.map_or(Bound::Included(of.prefix.as_str()), Bound::Excluded);
        Self::new(sessions, from, scope)
    }

    /// Creates an iterator over only `ids`, which must be sorted.
    pub(super) fn only(sessions: &'a SessionAdmin, ids: Vec<Arc<str>>) -> Self {
        Self {
            sessions,
            scope: Scope::All,
            from: None,
            read: ids.into_iter(),
        }
    }

    pub(super) async fn next(&mut self) -> Option<Arc<str>> {
        if self.read.len() == 0 {
            tokio::task::yield_now().await;
            let from = self.from.as_ref()?.as_ref().map(|from| &**from);
            let read = self.sessions.client_ids(from, self.scope);
            self.from = Some(Bound::Excluded(read.last()?.clone()));
            self.read = read.into_iter();
        }
        self.read.next()
    }
}

/// Whether a session passes a listing's filters on online status and user name.
pub(super) fn is_selected(of: &Selection, session: &Session) -> bool {
    let has_state = of.online.is_none_or(|online| online == session.online);
    has_state && (of.user.is_none() || of.user == session.user)
}

/// Returns this node's part of a page of MQTT sessions: those within `scope` that `of` selects,
/// each converted by `item`.
pub(super) async fn sessions<T: Item>(
    sessions: &SessionAdmin,
    of: &Selection,
    scope: Scope,
    range: &Range,
    item: impl Fn(Session) -> Option<T>,
) -> Scan<T> {
    let mut ids = ClientIds::of_page(sessions, of, scope, range);
    let mut collector = Collector::new(range.limit);
    while let Some(id) = ids.next().await {
        let mut decoded = 0;
        let select = || {
            if !of.search.finds(&id) {
                return None;
            }

            let session = sessions.view(&id, scope)?.session();
            if !session.online {
                decoded = session.subscriptions;
            }
            is_selected(of, &session).then(|| item(session))?
        };
        if !id.starts_with(&of.prefix) || !collector.examine(&id, select) {
            break;
        }
        collector.charge(decoded);
    }
    collector.finish()
}

/// Lists the subscriptions of one client or of all clients. With `topic`, lists only the
/// subscriptions that match that topic.
pub(super) async fn subscriptions(
    sessions: &SessionAdmin,
    client_id: Option<&str>,
    topic: Option<&str>,
    range: &Range,
) -> Scan<Subscription> {
    let (last_id, last_filter) = split_subscription_key(range.after.as_deref().unwrap_or(""));
    let from = Bound::Included(last_id.max(client_id.unwrap_or("")));
    let mut ids = ClientIds::new(sessions, from, Scope::All);

    let mut collector = Collector::new(range.limit);
    let mut visited = 0;
    while let Some(id) = ids.next().await {
        let after = if *id == *last_id { last_filter } else { "" };
        if client_id.is_some_and(|wanted| *wanted != *id)
            || !subscriptions_of(sessions, &id, after, topic, &mut collector).await
        {
            break;
        }

        visited += 1;
        if let Some(topic) = topic
            && visited >= range.limit + ORDERED_MAX
            && ids.read.len() == 0
            && ids.from.is_some()
        {
            // One further subscriber tells whether another page follows.
            let next = subscribers::first(&sessions.sessions, topic, &id, range.limit + 1).await;
            ids.from = next.get(range.limit).cloned().map(Bound::Excluded);
            ids.read = next.into_iter();
        }
    }

    collector.finish()
}

/// Adds one session's subscriptions to a listing, starting after the filter `after`. With `topic`,
/// only matching subscriptions are added. Returns `false` if the page is full.
async fn subscriptions_of(
    sessions: &SessionAdmin,
    id: &str,
    after: &str,
    topic: Option<&str>,
    collector: &mut Collector<Subscription>,
) -> bool {
    let view = sessions.view(id, Scope::All);
    let mut after = after.to_owned();
    loop {
        let read = view
            .as_ref()
            .map(|view| view.subscriptions(&after, STEP))
            .unwrap_or_default();
        let Some((last, _)) = read.last() else {
            // A session without subscriptions also counts as work.
            return collector.examine(&subscription_key(id, &after), || None);
        };

        after.clone_from(&last.filter);
        let is_all = read.len() < STEP;
        for (subscription, filter) in read {
            let is_selected = topic.is_none_or(|topic| topic::matches(&filter, topic));
            if !collector.examine(&subscription.key(), || is_selected.then_some(subscription)) {
                return false;
            }
        }

        if is_all {
            return true;
        }
        tokio::task::yield_now().await;
    }
}
