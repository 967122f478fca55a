//! Tells a partition's leader that a forwarded publish is a Sparkplug birth, and so needs an entry in
//! `__mqtt_retained` although it lacks RETAIN.
//!
//! The mark is a bit of the record's attributes. The leader removes the bit before the append,
//! because some Kafka clients fail on it.

use mainstem_broker_mapping::is_retained;
use mainstem_log::Append;

pub(crate) const BIRTH_BIT: u8 = 1 << 3;

fn attributes_of(append: &mut Append) -> Option<&mut u8> {
    match append {
        Append::Record { attributes, .. } => Some(attributes),
        Append::Repeat { record, .. } => attributes_of(record),
        _ => None,
    }
}

/// Whether a publish that needs an entry needs it only as a birth.
pub(super) fn is_needed(append: &mut Append) -> bool {
    attributes_of(append).is_some_and(|bits| !is_retained(*bits))
}

/// Marks a publish that needs an entry although it lacks RETAIN.
pub(super) fn set(append: &mut Append) {
    if let Some(attributes) = attributes_of(append) {
        *attributes |= BIRTH_BIT;
    }
}

pub(crate) fn remove(append: &mut Append) {
    if let Some(attributes) = attributes_of(append) {
        *attributes &= !BIRTH_BIT;
    }
}
