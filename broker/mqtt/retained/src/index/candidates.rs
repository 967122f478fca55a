//! Visits the topics that may match a filter with wildcards, in order.
//!
//! A topic that does not match rules out many of the following topics. After `a/1/b/c`, the next
//! match of `a/+/x` cannot precede `a/1/x`, and after `a/1/y` no match is left under `a/1/`. So a
//! `+` costs a few seeks for each child, however many topics lie below the child. The
//! [sections](super::sections) then rule out most children without a seek.

use mainstem_broker_mapping::topic;

use super::sections::{Sections, Term};
use crate::packed::PackedMap;

/// The number of topics that are passed one by one before a seek, which costs about as much.
const NEAR_TOPICS: usize = if cfg!(test) { 2 } else { 16 };
/// The byte that sorts directly after the slash.
const PAST_SLASH: u8 = b'/' + 1;

/// A topic that a search has examined.
pub(super) struct Examined<'a> {
    pub(super) topic: &'a str,
    /// The packed slot. `None` if the topic does not match.
    pub(super) slot: Option<&'a [u8]>,
}

/// Iterates over the topics from `from` on that match `filter`, and over the few other topics that
/// the search has to examine.
pub(super) fn candidates<'a>(
    slots: &'a PackedMap,
    sections: &'a Sections,
    filter: &'a str,
    from: &str,
) -> impl Iterator<Item = Examined<'a>> + use<'a> {
    let prefix = literal_prefix(filter).as_bytes();
    let terms = Term::required_by(filter);
    let mut topics = slots.iter_from(from.as_bytes().max(prefix));
    // The last topic, if that topic did not match.
    let mut mismatch = None::<&[u8]>;
    // The end of the last section that may have a match. `None` if no section is left to check.
    let mut checked_end = (!terms.is_empty()).then_some(prefix);
    let mut target = Vec::new();

    std::iter::from_fn(move || {
        let (key, slot) = match mismatch {
            None => topics.next()?,
            Some(last) => {
                next_possible(filter.as_bytes(), last, &mut target)?;
                if checked_end.is_some_and(|end| end <= target.as_slice()) {
                    let section = sections.first_with(&terms, &target, prefix)?;
                    checked_end = section.end;
                    if section.start > target.as_slice() {
                        section.start.clone_into(&mut target);
                    }
                }
                let mut near = topics.by_ref().take(NEAR_TOPICS);
                near.find(|(key, _)| *key >= target.as_slice())
                    .or_else(|| {
                        topics = slots.iter_from(&target);
                        topics.next()
                    })?
            }
        };

        let name = str::from_utf8(key).ok()?;
        let is_match = topic::matches(filter, name);
        mismatch = (!is_match).then_some(key);
        key.starts_with(prefix).then(|| Examined {
            topic: name,
            slot: is_match.then_some(slot),
        })
    })
}

/// Returns the prefix of every topic that `filter` matches: the levels before the first wildcard.
/// The trailing slash is left out, since `a/#` matches `a`.
pub(super) fn literal_prefix(filter: &str) -> &str {
    let mut end = 0;
    for level in filter.split('/') {
        if matches!(level, "+" | "#") {
            return filter[..end].strip_suffix('/').unwrap_or(&filter[..end]);
        }
        end = (end + level.len() + 1).min(filter.len());
    }
    filter
}

/// Sets `target` to a bound above `topic`, such that `filter` matches nothing in between. `topic`
/// itself must not match. Returns `None` if no later topic can match.
fn next_possible(filter: &[u8], topic: &[u8], target: &mut Vec<u8>) -> Option<()> {
    target.clear();
    if topic.starts_with(b"$") && matches!(filter.first(), Some(b'+' | b'#')) {
        target.push(b'$' + 1);
        return Some(());
    }

    let mut wanted_levels = filter.split(|byte| *byte == b'/');
    for level in topic.split(|byte| *byte == b'/') {
        let parent_bytes = target.len();
        match wanted_levels.next() {
            Some(wanted) if wanted == b"+" || wanted == level => {
                target.extend_from_slice(level);
                target.push(b'/');
                continue;
            }
            Some(wanted) => {
                target.extend_from_slice(wanted);
                if topic < target.as_slice() {
                    return Some(());
                }
                // Siblings such as `a-b` sort between `a` and `a/b`.
                target.push(b'/');
                if topic < target.as_slice() {
                    return Some(());
                }
            }
            None => {}
        }

        // No match is left under the parent.
        target.truncate(parent_bytes);
        *target.last_mut()? = PAST_SLASH;
        return Some(());
    }

    // The topic has too few levels. Its siblings may sort before its children.
    target.pop();
    target.push(0);
    Some(())
}
