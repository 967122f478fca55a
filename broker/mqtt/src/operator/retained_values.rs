//! Adds payloads and counts to the listings of retained messages. A count walks only the index in
//! memory, and has a budget.

use std::sync::Arc;

use mainstem_admin_types::{
    common::{Binary, Error, Page},
    mqtt::{CountedBranch, MessageCount, RetainedValue},
    name_search::NameSearch,
};
use mainstem_broker_core::{Caller, query::page::Paging};
use mainstem_env::BoxFuture;

use super::{
    MqttAdmin, check_filter,
    retained::{shown_retained, unreadable},
    tracer::cut,
};

/// The budget of steps through the retained index that one operator's request has for counting
/// retained messages, beyond the first step of each count. The budget covers the two million
/// topics that `mqtt.retained.max.messages` allows by default.
const COUNT_STEPS_MAX: usize = 512;

impl MqttAdmin {
    /// Like [`MqttAdmin::retained`], with the payloads that `caller` may read.
    ///
    /// # Errors
    /// As [`MqttAdmin::retained`].
    pub fn retained_values<'a>(
        &'a self,
        caller: &'a Caller,
        filter: &'a str,
        search: &'a NameSearch,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<RetainedValue>, Error>> {
        Box::pin(async move {
            let page = self.retained(caller, filter, search, paging).await?;
            let mut items = Vec::new();
            for listed in &page.items {
                items.extend(self.retained_value(caller, &listed.topic).await?);
            }
            Ok(Page {
                items,
                next: page.next,
                unreachable: page.unreachable,
            })
        })
    }

    /// Like [`MqttAdmin::retained_tree`], with counts and the payloads that `caller` may read.
    ///
    /// # Errors
    /// As [`MqttAdmin::retained_tree`].
    pub fn retained_tree_values<'a>(
        &'a self,
        caller: &'a Caller,
        parent: Option<&'a str>,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<CountedBranch>, Error>> {
        Box::pin(async move {
            let page = self.retained_tree(caller, parent, paging).await?;
            let sight = self.sight(caller);
            let mut steps_left = COUNT_STEPS_MAX;
            let mut items = Vec::new();
            for branch in page.items {
                let filter = format!("{}/#", branch.topic);
                let is_below = |name: &str| name != branch.topic && sight.shows(name);
                let mut below = self
                    .count_matching(&filter, is_below, &mut steps_left)
                    .await;
                below.complete &= page.unreachable.is_empty();
                let retained = match branch.retained {
                    Some(_) => self.retained_value(caller, &branch.topic).await?,
                    None => None,
                };
                items.push(CountedBranch {
                    topic: branch.topic,
                    has_children: branch.has_children,
                    retained,
                    below,
                });
            }
            Ok(Page {
                items,
                next: page.next,
                unreachable: page.unreachable,
            })
        })
    }

    /// Counts the retained messages that `filter` matches, `search` finds and `caller` may describe.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad filter.
    pub fn count_retained<'a>(
        &'a self,
        caller: &'a Caller,
        filter: &'a str,
        search: &'a NameSearch,
    ) -> BoxFuture<'a, Result<MessageCount, Error>> {
        Box::pin(async move {
            check_filter(filter)?;
            let is_loaded = self.load_retained(filter).await;
            let sight = self.sight(caller);
            let is_shown = |name: &str| search.finds(name) && sight.shows(name);
            let mut steps_left = COUNT_STEPS_MAX;
            let mut count = self.count_matching(filter, is_shown, &mut steps_left).await;
            count.complete &= is_loaded;
            Ok(count)
        })
    }

    /// Counts the retained topics that match `filter` and pass `is_counted`.
    async fn count_matching(
        &self,
        filter: &str,
        is_counted: impl Fn(&str) -> bool,
        steps_left: &mut usize,
    ) -> MessageCount {
        let mut messages = 0;
        let mut after = None::<Arc<str>>;
        loop {
            tokio::task::yield_now().await;
            let retained = &self.0.retained;
            let (found, next) = retained.count_step(filter, after.as_deref(), &is_counted);
            messages += found;
            after = next;
            if after.is_none() || *steps_left == 0 {
                let complete = after.is_none();
                return MessageCount { messages, complete };
            }
            *steps_left -= 1;
        }
    }

    /// Returns the retained message of a topic, or `None` if the message has just been removed.
    async fn retained_value(
        &self,
        caller: &Caller,
        name: &str,
    ) -> Result<Option<RetainedValue>, Error> {
        let parts = &self.0;
        tokio::task::consume_budget().await;
        let page = parts.retained.page(name, None, 1).await;
        let entry = page.map_err(unreadable)?.entries.pop();
        Ok(entry.map(|entry| {
            let message = &entry.message;
            let may_read = parts
                .rules
                .as_ref()
                .is_none_or(|rules| rules.may_read_stored(caller, message, entry.partition.topic));
            RetainedValue {
                retained: shown_retained(parts, &entry),
                payload: may_read.then(|| Binary::of(cut(&message.payload))),
            }
        }))
    }
}
