//! MQTT filters as patterns over sorted labels.
//!
//! A pattern that does not match a label also names the next label that it could match. A search
//! therefore visits each distinct value of a `+` level, and not each label below that value.

use std::sync::Arc;

use twox_hash::XxHash3_64;

/// The length to which labels are truncated. A label of this length stands for all labels with that
/// prefix.
pub(crate) const LABEL_BYTES_MAX: usize = 256;

/// A reader with more filters, or with longer ones, reads everything.
const FILTERS_MAX: usize = 4096;
const FILTERS_BYTES_MAX: usize = 512 << 10;

/// The labels that a reader wants, as MQTT filters. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelFilters {
    digest: u64,
    /// `None` if every label matches.
    filters: Option<Arc<[Box<str>]>>,
}

/// A filter without `#`. Each `+` in `bytes` is a whole level.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pattern<'a> {
    bytes: &'a [u8],
    /// True if any bytes may follow.
    is_prefix: bool,
}

/// The result of comparing a pattern with a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Match,
    /// The label does not match, but the next label may.
    Next,
    /// No label below the new target matches.
    Seek,
    /// No later label matches.
    Done,
}

// === impl LabelFilters ===

impl LabelFilters {
    /// Matches the labels that one of `filters` matches, and possibly others.
    pub fn new<'a>(filters: impl IntoIterator<Item = &'a str>) -> Self {
        let mut kept: Vec<Box<str>> = Vec::new();
        let mut bytes = 0;
        let mut digest = 0;
        for filter in filters {
            bytes += filter.len();
            if kept.len() == FILTERS_MAX || bytes > FILTERS_BYTES_MAX || !is_selective(filter) {
                return Self {
                    digest: 0,
                    filters: None,
                };
            }
            digest = XxHash3_64::oneshot_with_seed(digest, filter.as_bytes());
            kept.push(filter.into());
        }
        Self {
            digest,
            filters: Some(kept.into()),
        }
    }

    /// Returns true if no label matches.
    pub fn is_empty(&self) -> bool {
        self.filters().is_some_and(<[_]>::is_empty)
    }

    /// The filters, or `None` if every label matches.
    pub fn filters(&self) -> Option<&[Box<str>]> {
        self.filters.as_deref()
    }

    /// A hash of the filters. Different filters may have the same hash.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn size_bytes(&self) -> usize {
        let filters = self.filters().unwrap_or_default();
        size_of_val(filters) + filters.iter().map(|filter| filter.len()).sum::<usize>()
    }

    /// Returns the patterns of all filters. `a/#` has two patterns: `a`, and the prefix `a/`.
    pub(super) fn patterns(&self) -> impl Iterator<Item = Pattern<'_>> + Send {
        let filters = self.filters().unwrap_or_default();
        filters.iter().flat_map(|filter| {
            let exact = Pattern {
                bytes: filter.strip_suffix("/#").unwrap_or(filter).as_bytes(),
                is_prefix: false,
            };
            let below = filter.strip_suffix('#').map(|prefix| Pattern {
                bytes: prefix.as_bytes(),
                is_prefix: true,
            });
            std::iter::once(exact).chain(below)
        })
    }
}

/// False for `#`, and for a filter with a wildcard in an illegal place.
fn is_selective(filter: &str) -> bool {
    let mut levels = filter.strip_suffix("/#").unwrap_or(filter).split('/');
    levels.all(|level| level == "+" || !level.contains(['+', '#']))
}

// === impl Pattern ===

impl Pattern<'_> {
    /// Returns true if at most one label matches.
    pub(super) fn is_literal(self) -> bool {
        !self.is_prefix && !self.bytes.contains(&b'+')
    }

    /// Sets `target` to the lowest label that may match.
    pub(super) fn first(self, target: &mut Vec<u8>) {
        let literal = self.bytes.split(|byte| *byte == b'+').next();
        set_target(target, &[], literal.unwrap_or_default());
    }

    /// Compares the pattern with `label`. [`Step::Seek`] sets `target`, above `label`.
    pub(super) fn step(self, label: &[u8], target: &mut Vec<u8>) -> Step {
        let is_cut = label.len() >= LABEL_BYTES_MAX;
        let mut rest = label;
        // The label up to the end of the last `+` level. `None` before the first `+`.
        let mut parent: Option<&[u8]> = None;
        for (number, literal) in self.bytes.split(|byte| *byte == b'+').enumerate() {
            if number > 0 {
                let level = rest.iter().position(|byte| *byte == b'/');
                rest = &rest[level.unwrap_or(rest.len())..];
                parent = Some(&label[..label.len() - rest.len()]);
            }

            if let Some(after) = rest.strip_prefix(literal) {
                rest = after;
            } else if is_cut && literal.starts_with(rest) {
                return Step::Match;
            } else if rest.is_empty() {
                // A longer value of this level may sort before the `/`.
                return Step::Next;
            } else if rest < literal {
                set_target(target, parent.unwrap_or_default(), literal);
                return Step::Seek;
            } else {
                return skip_children(parent, target);
            }
        }

        if self.is_prefix || rest.is_empty() {
            Step::Match
        } else {
            skip_children(parent, target)
        }
    }
}

/// Skips all labels that begin with `parent` and a `/`.
fn skip_children(parent: Option<&[u8]>, target: &mut Vec<u8>) -> Step {
    let Some(parent) = parent else {
        return Step::Done;
    };
    set_target(target, parent, &[b'/' + 1]);
    Step::Seek
}

fn set_target(target: &mut Vec<u8>, head: &[u8], tail: &[u8]) {
    let room = LABEL_BYTES_MAX.saturating_sub(head.len());
    target.clear();
    target.extend_from_slice(head);
    target.extend_from_slice(&tail[..tail.len().min(room)]);
}
