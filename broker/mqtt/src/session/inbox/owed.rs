//! The subscriptions whose retained messages have not all been sent. They are stored with the session's
//! positions, so that its next owner sends those messages. How far they had got is not stored.

use std::{collections::BTreeSet, sync::Arc};

use super::Inbox;
use crate::delivery::{Origin, Token};

/// Bytes of filters that are stored. Beyond that, [`ALL_FILTERS`] is stored instead.
const FILTER_BYTES_MAX: usize = 64 << 10;
/// Stands for all of a session's subscriptions. No filter is empty.
const ALL_FILTERS: &str = "";

#[derive(Debug, Default)]
pub(super) struct Owed {
    filters: BTreeSet<Arc<str>>,
    /// Some of the messages are in no job and no queue: the next connection starts the jobs anew.
    is_interrupted: bool,
}

fn is_retained(token: &Token) -> bool {
    matches!(token.origin, Origin::Retained)
}

// === impl Inbox ===

impl Inbox {
    /// Notes subscriptions that are about to get retained messages.
    pub(crate) fn owe_retained(&mut self, filters: impl Iterator<Item = Arc<str>>) {
        self.owed.get_or_insert_default().filters.extend(filters);
    }

    /// A subscription has ended.
    pub(crate) fn forget_owed(&mut self, filter: &str) {
        if let Some(owed) = &mut self.owed {
            owed.filters.remove(filter);
        }
    }

    /// Puts back what [`Inbox::owed_record`] has stored, of the subscriptions `all`.
    pub(crate) fn restore_owed<'a>(
        &mut self,
        stored: &[String],
        all: impl Iterator<Item = &'a Arc<str>>,
    ) {
        if stored.is_empty() {
            return;
        }
        let stored: BTreeSet<&str> = stored.iter().map(String::as_str).collect();
        let owed = all.filter(|it| stored.contains(ALL_FILTERS) || stored.contains(&***it));
        self.owed = Some(Box::new(Owed {
            filters: owed.cloned().collect(),
            is_interrupted: true,
        }));
    }

    /// The connection ends, and what it was handed and has not sent is dropped.
    pub(super) fn interrupt_owed(&mut self) {
        if let Some(owed) = &mut self.owed {
            owed.is_interrupted |= self.handed.iter().any(is_retained);
        }
    }

    /// The subscriptions that need new jobs, which the caller starts.
    pub(crate) fn take_interrupted(&mut self) -> Option<BTreeSet<Arc<str>>> {
        let owed = self.owed.as_mut()?;
        std::mem::take(&mut owed.is_interrupted).then(|| owed.filters.clone())
    }

    fn is_retained_pending(&self, owed: &Owed) -> bool {
        let own = &self.own;
        let mut queued = own.acked_queue.iter().chain(&own.unacked_queue);
        owed.is_interrupted
            || !self.retained_jobs.is_empty()
            || self.late_jobs.is_some()
            || own.overtakers.as_ref().is_some_and(|it| it.is_expected)
            || self.handed.iter().any(is_retained)
            || queued.any(|(_, delivery)| is_retained(&delivery.token))
    }

    /// Forgets the subscriptions once all is sent. Returns whether that happened now.
    pub(crate) fn settle_owed(&mut self) -> bool {
        let owed = self.owed.as_deref();
        let is_done = owed.is_some_and(|owed| !self.is_retained_pending(owed));
        if is_done {
            self.owed = None;
        }
        is_done
    }

    /// The filters to store.
    pub(crate) fn owed_record(&self) -> Vec<String> {
        let owed = self.owed.as_deref();
        let Some(Owed { filters, .. }) = owed.filter(|owed| self.is_retained_pending(owed)) else {
            return Vec::new();
        };
        if filters.iter().map(|it| it.len()).sum::<usize>() > FILTER_BYTES_MAX {
            return vec![ALL_FILTERS.to_owned()];
        }
        filters.iter().map(ToString::to_string).collect()
    }
}
