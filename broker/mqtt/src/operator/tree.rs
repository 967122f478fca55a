//! Lists retained topics one level at a time. Each child costs a few seeks in the index, however
//! many topics lie below the child.

use std::sync::Arc;

use mainstem_admin_types::{
    common::{Error, Page},
    mqtt::Branch,
};
use mainstem_broker_core::{
    Caller,
    query::page::{PAGE_BYTES_MAX, Paging, encode_cursor},
};
use mainstem_env::BoxFuture;

use super::{
    MqttAdmin, check_topic,
    retained::{incomplete, shown_retained, unreadable},
    sight::VisibleTopics,
};

/// The number of seeks in the retained index that one page of the topic tree may always use. A
/// large page may use more. Each seek examines a bounded number of expired or hidden topics.
const SEEKS_MIN: usize = 1_000;

impl MqttAdmin {
    /// Lists the children of the topic `parent`, or the first levels, ordered by each child's first
    /// topic. Only topics that `caller` may describe count.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad parent, limit or cursor.
    pub fn retained_tree<'a>(
        &'a self,
        caller: &'a Caller,
        parent: Option<&'a str>,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<Branch>, Error>> {
        Box::pin(async move {
            let prefix = parent.map_or_else(String::new, |parent| format!("{parent}/"));
            parent
                .filter(|parent| !parent.is_empty())
                .map_or(Ok(()), check_topic)?;

            let parts = &self.0;
            let range = paging.range()?;
            let is_complete = self.load_retained(&format!("{prefix}#")).await;
            let mut page = Page::of(Vec::new(), None);
            let mut bytes = 0;
            page.unreachable = incomplete(parts, is_complete);

            let mut after = range.after;
            // The cursor contains `after`, so a page must not end while that may be a hidden topic.
            let mut may_end = true;
            let sight = self.sight(caller);
            for seeks in 0.. {
                let (topic, stopped_at) =
                    parts
                        .retained
                        .first_under(&prefix, after.as_deref(), |topic| sight.shows(topic));
                if topic.is_none() && stopped_at.is_none() {
                    break;
                }

                let is_full = page.items.len() >= range.limit || bytes >= PAGE_BYTES_MAX;
                if may_end && (is_full || seeks >= SEEKS_MIN.max(2 * range.limit)) {
                    page.next = after.as_ref().map(encode_cursor);
                    break;
                }
                let Some(topic) = topic else {
                    may_end = stopped_at.as_ref().is_none_or(|topic| sight.shows(topic));
                    after = stopped_at.map(|topic| topic.to_string());
                    tokio::task::consume_budget().await;
                    continue;
                };

                let (branch, next) = self
                    .branch(&sight, &topic, prefix.len(), after.as_deref())
                    .await?;
                bytes += branch.as_ref().map_or(0, |branch| 2 * branch.topic.len());
                page.items.extend(branch);
                after = Some(next);
                may_end = true;
                tokio::task::consume_budget().await;
            }

            Ok(page)
        })
    }

    /// Returns the entry of the retained topic tree that is or contains `topic`, one level below
    /// the parent, and the topic after which the listing continues. The entry is `None` if the
    /// listing has it at another place.
    async fn branch(
        &self,
        sight: &VisibleTopics<'_>,
        topic: &Arc<str>,
        parent_bytes: usize,
        after: Option<&str>,
    ) -> Result<(Option<Branch>, String), Error> {
        let retained = &self.0.retained;
        let level = topic[parent_bytes..].split('/').next().unwrap_or_default();
        let name = &topic[..parent_bytes + level.len()];
        let below = format!("{name}/");

        let mut own = retained.page(name, None, 1).await.map_err(unreadable)?;
        own.entries.retain(|entry| sight.shows(&entry.topic));
        let branch = |has_children| Branch {
            topic: name.to_owned(),
            has_children,
            retained: own
                .entries
                .first()
                .map(|entry| shown_retained(&self.0, entry)),
        };

        if name.len() == topic.len() {
            // Siblings such as `a-b` sort between `a` and `a/b`.
            let (child, stopped_at) =
                retained.first_under(&below, None, |topic| sight.shows(topic));
            let has_children = child.or(stopped_at).is_some();
            return Ok((Some(branch(has_children)), name.to_owned()));
        }

        // Only a level that begins with this character sorts after the skip.
        let skipped = format!("{below}{}", char::MAX);
        let is_listed =
            !own.entries.is_empty() || after.is_some_and(|after| after.starts_with(&skipped));
        let past = skipped.max(topic.to_string());
        Ok(((!is_listed).then(|| branch(true)), past))
    }
}
