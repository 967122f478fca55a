//! Splits a listing that spans several nodes into pages. This module does no I/O.
//!
//! Every item has a key, and a cursor is the last key that was examined. Each node scans its
//! entries in key order until the page is full or the work limit is reached. The merged page ends
//! at the lowest key at which a scan has stopped, so no entry that exists throughout is skipped or
//! repeated.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use mainstem_admin_types::common::{Error, PAGE_ITEMS_MAX, Page};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::fanout::Answers;

/// The maximum number of entries that one node examines for one page, whether or not the entries
/// are selected.
pub const EXAMINED_MAX: usize = 50_000;
/// The size limit of a page's JSON. The item that exceeds the limit is the page's last.
pub const PAGE_BYTES_MAX: usize = 4 << 20;

/// An item of a listing.
pub trait Item: Serialize {
    /// The key that orders the item in the listing.
    fn key(&self) -> String;

    /// Whether another node's item with the same key should be shown instead.
    fn is_stale(&self) -> bool {
        false
    }
}

/// The requested part of a listing.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Range {
    /// The last key of the previous page.
    pub after: Option<String>,
    /// The maximum number of items.
    pub limit: usize,
}

/// The items that one node has found.
#[derive(Debug, Serialize, Deserialize)]
pub struct Scan<T> {
    items: Vec<T>,
    /// The last examined key. `None` if no more entries follow.
    stopped_at: Option<String>,
}

/// Builds a [`Scan`] within the bounds of a page.
pub struct Collector<T> {
    items: Vec<T>,
    limit: usize,
    bytes: usize,
    examined: usize,
    last: String,
    is_stopped: bool,
}

/// Encodes a position as an opaque cursor.
pub fn encode_cursor(position: &impl Serialize) -> String {
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(position).unwrap_or_default())
}

/// Decodes a cursor that a client has sent back.
pub fn decode_cursor<T: DeserializeOwned>(cursor: &str) -> Result<T, Error> {
    let bytes = URL_SAFE_NO_PAD.decode(cursor).ok();
    let position = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    position.ok_or_else(|| Error::Invalid("the cursor is not the `next` of a page".to_owned()))
}

/// Merges the scans of the nodes into one page.
pub fn merge<T: Item>(answers: Answers<Scan<T>>, limit: usize) -> Page<T> {
    let horizon = answers
        .answered
        .iter()
        .filter_map(|(_, scan)| scan.stopped_at.clone())
        .min();

    let mut items: Vec<_> = answers
        .answered
        .into_iter()
        .flat_map(|(_, scan)| scan.items)
        .map(|item| (item.key(), item))
        .collect();
    items.retain(|(key, _)| horizon.as_ref().is_none_or(|horizon| key <= horizon));
    items.sort_by(|one, other| (&one.0, one.1.is_stale()).cmp(&(&other.0, other.1.is_stale())));
    items.dedup_by(|later, earlier| later.0 == earlier.0);

    let mut collector = Collector::new(limit);
    for (key, item) in items {
        if !collector.examine(&key, || Some(item)) {
            break;
        }
    }
    let scan = collector.finish();
    Page {
        items: scan.items,
        next: scan.stopped_at.or(horizon).as_ref().map(encode_cursor),
        unreachable: answers.unreachable,
    }
}

/// A request for one page of a listing.
#[derive(Debug, Clone)]
pub struct Paging {
    /// The [`Page::next`] of the previous page.
    pub cursor: Option<String>,
    /// The maximum number of items, from 1 to [`PAGE_ITEMS_MAX`].
    pub limit: usize,
}

// === impl Paging ===

impl Paging {
    /// Checks the limit and decodes the cursor.
    pub fn range(&self) -> Result<Range, Error> {
        let after = self.after()?;
        let limit = self.limit;
        Ok(Range { after, limit })
    }

    /// Returns the requested page of a local listing. `all` must be in ascending order of `key`.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad limit or cursor.
    pub fn page<T, K: Ord + Serialize + DeserializeOwned>(
        &self,
        all: impl IntoIterator<Item = T>,
        key: impl Fn(&T) -> K,
    ) -> Result<Page<T>, Error> {
        let after = self.after::<K>()?;
        let is_listed = |item: &T| after.as_ref().is_some_and(|after| key(item) <= *after);
        let mut rest = all.into_iter().skip_while(is_listed);
        let items: Vec<_> = rest.by_ref().take(self.limit).collect();
        let last = rest.next().and_then(|_| items.last());
        let next = last.map(|last| encode_cursor(&key(last)));
        Ok(Page::of(items, next))
    }

    fn after<K: DeserializeOwned>(&self) -> Result<Option<K>, Error> {
        if !(1..=PAGE_ITEMS_MAX).contains(&self.limit) {
            let text = format!("the limit must be from 1 to {PAGE_ITEMS_MAX}");
            return Err(Error::Invalid(text));
        }
        self.cursor.as_deref().map(decode_cursor).transpose()
    }
}

// === impl Collector ===

impl<T: Item> Collector<T> {
    /// Creates a collector for a page of at most `limit` items.
    pub fn new(limit: usize) -> Self {
        Self {
            items: Vec::new(),
            limit,
            bytes: 0,
            examined: 0,
            last: String::new(),
            is_stopped: false,
        }
    }

    /// Examines the next entry, which `select` may turn into an item. Returns false if the page has
    /// ended before this entry.
    pub fn examine(&mut self, key: &str, select: impl FnOnce() -> Option<T>) -> bool {
        self.is_stopped |= self.items.len() >= self.limit
            || self.bytes >= PAGE_BYTES_MAX
            || self.examined >= EXAMINED_MAX;
        if self.is_stopped {
            return false;
        }
        self.examined += 1;
        key.clone_into(&mut self.last);
        if let Some(item) = select() {
            self.bytes += serde_json::to_vec(&item).map_or(0, |json| json.len());
            self.items.push(item);
        }
        true
    }

    /// Counts additional work against the limit, in entries.
    pub fn charge(&mut self, entries: usize) {
        self.examined += entries;
    }

    /// Ends the page after `key`. All entries up to `key` must have been examined.
    pub fn stop_at(&mut self, key: &str) {
        key.clone_into(&mut self.last);
        self.is_stopped = true;
    }

    /// Returns the collected items.
    pub fn finish(self) -> Scan<T> {
        Scan {
            items: self.items,
            stopped_at: self.is_stopped.then_some(self.last),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    impl Item for String {
        fn key(&self) -> String {
            self.clone()
        }
    }

    /// A node's scan of its keys, each with whether it is selected, that examines at most `work`.
    fn scan(keys: &BTreeMap<String, bool>, range: &Range, work: usize) -> Scan<String> {
        let mut collector = Collector::new(range.limit);
        collector.examined = EXAMINED_MAX - work;
        let is_left = |key: &String| range.after.as_ref().is_none_or(|after| key > after);
        for (key, is_selected) in keys.iter().filter(|(key, _)| is_left(key)) {
            collector.examine(key, || is_selected.then(|| key.clone()));
        }
        collector.finish()
    }

    proptest! {
        #[test]
        fn pages_hold_every_selected_key_once_and_in_order(
            nodes in prop::collection::vec(
                prop::collection::btree_map("[a-c]{1,3}", any::<bool>(), 0..20), 1..4),
            limit in 1_usize..6,
            work in 1_usize..8,
        ) {
            let (mut listed, mut paging) = (Vec::new(), Paging { cursor: None, limit });
            for pages in 0.. {
                prop_assert!(pages <= 60, "paging does not advance");
                let range = paging.range().expect("a range");
                let answered = nodes.iter().map(|keys| (0, scan(keys, &range, work))).collect();
                let page = merge(Answers { answered, unreachable: Vec::new() }, limit);
                prop_assert!(page.items.len() <= limit);
                listed.extend(page.items);
                paging.cursor = page.next;
                if paging.cursor.is_none() {
                    break;
                }
            }
            let selected = nodes.iter().flatten().filter(|(_, is_selected)| **is_selected);
            let selected: BTreeSet<_> = selected.map(|(key, _)| key.clone()).collect();
            prop_assert_eq!(listed, Vec::from_iter(selected));
        }
    }

    #[test]
    fn large_items_end_a_page_early() {
        let mut collector = Collector::new(PAGE_ITEMS_MAX);
        let large = "x".repeat(PAGE_BYTES_MAX / 2);
        let taken = ["a", "b", "c"].map(|key| collector.examine(key, || Some(large.clone())));
        assert_eq!(taken, [true, true, false]);
        assert_eq!(collector.finish().stopped_at.as_deref(), Some("b"));
    }
}
