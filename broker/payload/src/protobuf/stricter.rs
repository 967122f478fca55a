//! Finds out whether one version of a message forbids payloads that another version admits.

use std::collections::BTreeSet;

use super::{Descriptors, Field, Kind, Label};
use crate::{limits::COMPARISON_STEPS_MAX, wire::WireType};

/// Whether a value that the `older` field admits can fail the `newer` field of the same number.
fn is_stricter_field(newer: &Field, older: &Field) -> bool {
    let is_packable = |field: &Field| {
        matches!(field.label, Label::Repeated { .. }) && field.kind.wire_type() != WireType::Bytes
    };
    let has_stricter_kind = match (newer.kind, older.kind) {
        (Kind::Message(_), Kind::Message(_)) | (Kind::String, Kind::String) => false,
        (Kind::Message(_) | Kind::String, _) => true,
        (newer, older) => newer.wire_type() != older.wire_type(),
    };
    has_stricter_kind
        || (newer.label == Label::Required && older.label != Label::Required)
        || (is_packable(older) && !is_packable(newer))
}

/// Whether `newer` may forbid a payload that `older` admits. An added field counts only if it is
/// required, because Protobuf is meant to grow by fields.
pub(crate) fn may_be_stricter(newer: &Descriptors, older: &Descriptors) -> bool {
    let mut waiting = vec![(newer.root, older.root)];
    let mut seen = BTreeSet::new();
    let mut steps = 0;
    while let Some((new, old)) = waiting.pop() {
        if !seen.insert((new, old)) {
            continue;
        }

        let old = &older.messages[old];
        for field in &newer.messages[new].fields {
            let former = old.position(field.number).map(|at| &old.fields[at]);
            let is_stricter = former.map_or(field.label == Label::Required, |former| {
                is_stricter_field(field, former)
            });
            steps += 1;
            if is_stricter || steps > COMPARISON_STEPS_MAX {
                return true;
            }

            if let (Kind::Message(new), Some(Kind::Message(old))) =
                (field.kind, former.map(|former| former.kind))
            {
                waiting.push((new, old));
            }
        }
    }

    false
}
