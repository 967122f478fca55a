//! Finding the messages of a publisher, and detaching them from it.

use std::sync::Arc;

use mainstem_broker_mapping::User;
use mainstem_broker_mqtt_base::{PublishError, limits::RETAINED_SCAN_STEP};

use super::{Retained, RetainedEntry, index::Budget, records::Entry, store::Writes};
use crate::limits::RETAINED_PAGE_BYTES;

impl Retained {
    /// One step of a search of all topics after `after` for the messages of `user`, and where to go on.
    /// The index does not know publishers, so it reads every message.
    pub async fn published_by(
        &self,
        user: &User,
        after: Option<&str>,
    ) -> Result<(Vec<RetainedEntry>, Option<Arc<str>>), PublishError> {
        let budget = Budget {
            topics: RETAINED_SCAN_STEP,
            messages: usize::MAX,
            bytes: RETAINED_PAGE_BYTES,
        };
        let selection = {
            // Without the name, so that a message is found even while presence hides it.
            let is_live = self.liveness();
            let index = self.index.read();
            index.search("", after, budget, |_, slot| is_live("", slot))
        };
        let mut entries = self.load(selection.found).await?.entries;
        entries.retain(|entry| {
            let author = entry.message.author.as_ref();
            author.is_some_and(|author| author.user == *user)
        });
        Ok((entries, selection.next))
    }

    /// Writes `entries` again without their user, like messages that were retained without security.
    /// Each keeps its place, so it replaces no later message or deletion, and nobody gets it again.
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
