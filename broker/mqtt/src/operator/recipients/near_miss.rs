//! Judges whether a topic that a filter does not match was probably meant to match that filter.

use mainstem_broker_mapping::topic;
use strsim::levenshtein;

/// The longest level that is compared by spelling, because the comparison takes quadratic time.
const LEVEL_BYTES_MAX: usize = 128;
const EDITS_MAX: usize = 2;

/// A mistake in a topic. The more likely explanation sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mistake {
    /// The topic differs only in case, or in a slash or a space at either end.
    Form,
    /// The topic has one last level too many or too few.
    LastLevel,
    /// One level is misspelt by this number of edits.
    Spelling(usize),
}

/// Returns the one mistake that keeps `filter` from matching the topic `name`.
pub(super) fn mistake(filter: &str, name: &str) -> Option<Mistake> {
    let mut wanted = filter.trim_matches(['/', ' ']).split('/');
    let mut given = name.trim_matches(['/', ' ']).split('/');
    let mut misspelt = None;
    loop {
        match (wanted.next(), given.next()) {
            (None, None) | (Some("#"), _) => break,
            (Some("+"), Some(_)) => {}
            (Some(level), Some(typed)) => {
                if !level.eq_ignore_ascii_case(typed) && misspelt.replace((level, typed)).is_some()
                {
                    return None;
                }
            }
            (Some(_), None) | (None, Some(_)) => {
                let is_last = wanted.next().is_none() && given.next().is_none();
                return (is_last && misspelt.is_none()).then_some(Mistake::LastLevel);
            }
        }
    }

    match misspelt {
        Some((level, typed)) => edits(level, typed).map(Mistake::Spelling),
        None => (!topic::matches(filter, name)).then_some(Mistake::Form),
    }
}

/// Returns the edit distance of two levels, if a typing mistake explains the difference.
fn edits(level: &str, typed: &str) -> Option<usize> {
    // `dev-016` is another device than `dev-015`, and must not be suggested for a command.
    let mut pairs = level.bytes().zip(typed.bytes());
    let is_other_number = level.len() == typed.len()
        && pairs
            .all(|(one, other)| one == other || (one.is_ascii_digit() && other.is_ascii_digit()));
    let edits_max = EDITS_MAX.min(level.len() / 3);
    if is_other_number
        || level.len() > LEVEL_BYTES_MAX
        || level.len().abs_diff(typed.len()) > edits_max
    {
        return None;
    }
    Some(levenshtein(level, typed)).filter(|edits| *edits <= edits_max)
}
