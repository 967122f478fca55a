//! Narrows a subscription's filter to the part that the Allows grant.

use std::collections::BTreeSet;

use mainstem_broker_mapping::filter;

use super::rule::Rule;

/// The maximum number of filters that one subscription is narrowed to. Above this limit, the
/// subscription keeps the requested filter.
pub(super) const NARROWED_FILTERS_MAX: usize = 256;
/// Like [`NARROWED_FILTERS_MAX`], for the total length of the filters.
pub(super) const NARROWED_BYTES_MAX: usize = 32 * 1024;

/// The intersections of a subscription's filter with the Allows.
pub(super) struct Narrowing<'a> {
    pub(super) asked: &'a str,
    filters: BTreeSet<String>,
    bytes: usize,
    /// The first Allow that overlaps the filter.
    granted_by: Option<Rule>,
    /// Whether the result is the filter that was asked for.
    pub(super) is_whole: bool,
}

// === impl Narrowing ===

impl<'a> Narrowing<'a> {
    pub(super) fn new(asked: &'a str) -> Self {
        Self {
            asked,
            filters: BTreeSet::new(),
            bytes: 0,
            granted_by: None,
            is_whole: false,
        }
    }

    /// Adds the part of the subscription that `allow` grants through the filter `allowed`. Returns
    /// whether further Allows can change nothing.
    pub(super) fn add(&mut self, allow: &Rule, allowed: &str) -> bool {
        let Some(common) = filter::intersection(self.asked, allowed) else {
            return false;
        };
        self.granted_by.get_or_insert_with(|| allow.clone());
        self.bytes += common.len();
        self.filters.insert(common);
        self.is_whole = filter::covers(allowed, self.asked)
            || self.filters.len() > NARROWED_FILTERS_MAX
            || self.bytes > NARROWED_BYTES_MAX;
        self.is_whole
    }

    pub(super) fn finish(self) -> (Option<Rule>, Vec<String>) {
        let filters = if self.granted_by.is_some() && self.is_whole {
            vec![self.asked.to_owned()]
        } else {
            filter::without_covered(self.filters)
        };
        (self.granted_by, filters)
    }
}
