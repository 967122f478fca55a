//! Asks a node only for the parts of records that a command prints, in pages that are bounded by
//! bytes.

use std::cell::Cell;

use mainstem_admin_types::operator::RECORDS_PAGE_MAX;
use serde_json::{Value, json};

use super::CommandError;

/// The value of `parts` for whole records or summaries.
pub(super) const ALL: &str = "all";

/// The `parts` parameter of a read. `None` for pages of a fixed number.
pub(super) struct WantedParts(Cell<Option<&'static str>>);

/// Whether the response to `query` has rows in place of whole records.
pub(super) fn has_rows(query: &Value) -> bool {
    query["parts"].as_str().is_some_and(|names| names != ALL)
}

impl WantedParts {
    pub(super) fn new(names: Option<&'static str>) -> Self {
        Self(Cell::new(names))
    }

    /// Makes all further pages have a fixed number of records.
    pub(super) fn clear(&self) {
        self.0.set(None);
    }

    /// Requests a page of at most `limit` records with `fetch`. Summaries have no `limit`.
    pub(super) fn request<T>(
        &self,
        query: &Value,
        limit: Option<u64>,
        fetch: impl Fn(&Value) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let limited = |max: u64| {
            let mut query = query.clone();
            query["limit"] = json!(limit.map(|limit| limit.min(max).to_string()));
            query
        };

        if let Some(names) = self.0.get() {
            // A node with 32 bits must be able to parse the limit.
            let mut query = limited(u32::MAX.into());
            query["parts"] = json!(names);
            return fetch(&query);
        }

        fetch(&limited(RECORDS_PAGE_MAX as u64))
    }
}
