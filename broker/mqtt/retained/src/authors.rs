//! Finds the retained messages that a user has published, and detaches the messages from that user
//! or removes them.

use std::sync::Arc;

use mainstem_broker_mapping::User;
use mainstem_broker_mqtt_base::{PublishError, limits::RETAINED_SCAN_STEP};

use super::{Retained, RetainedEntry, index::Budget, records::Entry, store::Writes};
use crate::limits::RETAINED_PAGE_BYTES;

fn author_of(entry: &RetainedEntry) -> Option<&User> {
    entry.message.author.as_ref().map(|author| &author.user)
}

impl Retained {
    /// Runs one step of a search for the messages of `user`, beginning after the topic `after`.
    /// Returns the messages and the topic after which to continue. The index does not know
    /// publishers, so the search reads every message.
    pub async fn published_by(
        &self,
        user: &User,
        after: Option<&str>,
    ) -> Result<(Vec<RetainedEntry>, Option<Arc<str>>), PublishError> {
        let (mut entries, next) = self.published_as(user.principal.name(), after).await?;
        entries.retain(|entry| author_of(entry) == Some(user));
        Ok((entries, next))
    }

    /// Like [`Self::published_by`], for every login with this user name, whether stored or not.
    pub async fn published_as(
        &self,
        name: &str,
        after: Option<&str>,
    ) -> Result<(Vec<RetainedEntry>, Option<Arc<str>>), PublishError> {
        let budget = Budget {
            topics: RETAINED_SCAN_STEP,
            messages: usize::MAX,
            bytes: RETAINED_PAGE_BYTES,
        };
        let selection = {
            // Pass an empty name, so that a message is found even while presence hides the topic.
            let is_live = self.liveness();
            let index = self.index.read();
            index.search("", after, budget, |_, slot| is_live("", slot))
        };
        let mut entries = self.load(selection.found).await?.entries;
        entries.retain(|entry| author_of(entry).is_some_and(|user| user.principal.name() == name));
        Ok((entries, selection.next))
    }

    /// Removes `entries` without a message to subscribers. A later message of the same topic stays.
    pub async fn remove(&self, entries: &[RetainedEntry]) -> Result<(), PublishError> {
        let mut writes = Writes::default();
        for retained in entries {
            let topic = &*retained.topic;
            let records = Entry::deletion(retained.place().removal()).records(topic);
            writes.push(self.store.index_of(topic), records);
        }
        self.write_and_apply(writes).await
    }

    /// Writes `entries` again without a user, like messages that were retained without security.
    /// Each entry keeps its place, so the write replaces no later message or deletion, and no
    /// subscriber gets the message again.
    pub async fn disown(&self, entries: &[RetainedEntry]) -> Result<(), PublishError> {
        let mut writes = Writes::default();
        for retained in entries {
            let entry = Entry {
                user: None,
                ..Entry::of(retained)
            };
            let topic = &*retained.topic;
            writes.push(self.store.index_of(topic), entry.records(topic));
        }
        self.write_and_apply(writes).await
    }
}
