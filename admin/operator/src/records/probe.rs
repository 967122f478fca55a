//! The search conditions of a read, and the payload fields to extract. The module does no I/O.

use mainstem_admin_types::{
    common::Error,
    operator::{ConditionReport, Encoding, FIELDS_MAX, Grouping, Parts, Search},
};

use super::{condition::Condition, fields::Fields};

/// The maximum size of a search text or a field path.
const TERM_BYTES_MAX: usize = 256;

/// A validated [`Search`].
pub(super) struct Probe {
    pub(super) text: Option<String>,
    /// If set, only the records that this MQTT client has published are selected.
    pub(super) publisher: Option<String>,
    condition: Option<Condition>,
    pub(super) fields: Vec<String>,
    pub(super) encoding: Option<Encoding>,
    /// If set, only bytes and time bound a page.
    pub(super) parts: Option<Parts>,
    /// If set, records are summarised instead of listed.
    pub(super) grouping: Option<Grouping>,
}

// === impl Probe ===

impl Probe {
    pub(super) fn new(search: &Search, grouping: Option<Grouping>) -> Result<Self, Error> {
        let measured = grouping.as_ref().and_then(|groups| groups.field.as_ref());
        let mut terms = search.text.iter().chain(&search.fields).chain(measured);
        if terms.any(|term| !(1..=TERM_BYTES_MAX).contains(&term.len())) {
            return Err(Error::Invalid(format!(
                "a text or a field must have from 1 to {TERM_BYTES_MAX} bytes"
            )));
        }
        if search.fields.len() > FIELDS_MAX {
            return Err(Error::Invalid(format!("give at most {FIELDS_MAX} fields")));
        }
        if search.publisher.as_deref() == Some("") {
            return Err(Error::Invalid("a client id must not be empty".to_owned()));
        }

        let condition = search.condition.as_deref().map(Condition::parse);
        Ok(Self {
            text: search.text.clone(),
            publisher: search.publisher.clone(),
            condition: condition.transpose()?,
            fields: search.fields.clone(),
            encoding: search.decode,
            parts: search.parts,
            grouping,
        })
    }

    /// Whether the read inspects every scanned record, and not only the records of the page.
    pub(super) fn is_costly(&self) -> bool {
        self.text.is_some()
            || self.publisher.is_some()
            || self.condition.is_some()
            || self.grouping.is_some()
    }

    /// Whether the read decodes the payloads of the returned records.
    pub(super) fn shows_contents(&self) -> bool {
        self.encoding.is_some() || !self.fields.is_empty()
    }

    /// Whether the result would be wrong if a payload's fields were missing.
    pub(super) fn needs_fields(&self) -> bool {
        let measured = self
            .grouping
            .as_ref()
            .and_then(|groups| groups.field.as_ref());
        self.condition.is_some() || measured.is_some() || !self.fields.is_empty()
    }

    /// Whether the read has a use for schemas.
    pub(super) fn uses_schemas(&self) -> bool {
        self.needs_fields() || self.text.is_some() || self.encoding == Some(Encoding::All)
    }

    /// Whether a payload meets the condition, if there is one. Only then is `decode` called.
    pub(super) fn accepts<'a>(&self, decode: impl FnOnce() -> Option<Fields<'a>>) -> bool {
        self.condition.as_ref().is_none_or(|condition| {
            let fields = decode();
            condition.holds(&|path| fields.as_ref()?.get(path))
        })
    }

    /// Returns the condition's findings, or `None` without a condition.
    pub(super) fn report(&self) -> Result<Option<ConditionReport>, Error> {
        self.condition.as_ref().map(Condition::report).transpose()
    }
}
