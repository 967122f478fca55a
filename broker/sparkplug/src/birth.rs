//! The names, aliases and types that one birth declares.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use mainstem_payload::wire::{Wire, put};

use crate::{
    Budget, DECODED_BYTES_MAX, DEPTH_MAX, Error, METRIC_BYTES, Receipt,
    message::{self, Metric, Payload, RawValue, metrics},
};

/// The metric that pairs an edge node's death with its birth.
const BD_SEQ: &str = "bdSeq";
/// The memory of the first nodes of a table's two maps.
const TABLE_BYTES: usize = 1024;
/// The most by which the timestamp of live data is expected to differ from its birth's clock.
const DRIFT_MS_MAX: u64 = 10_000;
/// An old birth's clock may instead be off by its age divided by this number. A crystal drifts by
/// about a tenth of that.
const DRIFT_PART: u64 = 1000;

/// The declarations of an edge node's or a device's birth.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Birth {
    pub(crate) table: Arc<Table>,
    pub(crate) timestamp: Option<u64>,
    pub(crate) bd_seq: Option<u64>,
    memory_bytes: usize,
}

/// The metrics of a birth, or the members of a template.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Table {
    pub(crate) by_name: BTreeMap<Arc<str>, Declaration>,
    /// The name is `None` if several metrics have the alias.
    by_alias: BTreeMap<u64, Option<Arc<str>>>,
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct Declaration {
    pub(crate) datatype: u64,
    alias: Option<u64>,
    pub(crate) members: Option<Box<Table>>,
}

impl Birth {
    /// Reads the payload of a birth.
    pub fn parse(payload: &[u8]) -> Result<Self, Error> {
        let payload = message::expand(payload)?;
        let mut budget = Budget::new();
        let table = Table::parse(&payload, 0, 0, &mut budget)?;
        Ok(Self {
            timestamp: Payload::parse(&payload)?.timestamp,
            bd_seq: table.bd_seq_in(&payload)?,
            table: Arc::new(table),
            memory_bytes: DECODED_BYTES_MAX - budget.0,
        })
    }

    /// Whether the payload of an edge node's death has the `bdSeq` of another birth.
    pub fn outlives(&self, death: &[u8]) -> bool {
        let ended = message::expand(death).and_then(|death| self.table.bd_seq_in(&death));
        matches!((self.bd_seq, ended), (Some(present), Ok(Some(ended))) if present != ended)
    }

    /// Whether a payload has only live values, and an earlier timestamp than the birth. Such a payload
    /// is a repeat from before the birth, unless the sender's clock has stepped back.
    pub fn is_newer_than(&self, payload: &[u8]) -> bool {
        let Ok(payload) = message::expand(payload) else {
            return false;
        };
        let sent_ms = Payload::parse(&payload).map_or(None, |head| head.timestamp);
        sent_ms.is_some() && sent_ms < self.timestamp && !message::has_historical(&payload)
    }

    /// Whether this birth decodes the data of the `former` birth just as that one does.
    pub fn keeps_aliases_of(&self, former: &Self) -> bool {
        self.table.keeps_aliases_of(&former.table)
    }

    /// Returns a hash of the declarations. The hash may differ between builds, so it must not be stored.
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.table.hash(&mut hasher);
        hasher.finish()
    }

    /// Returns the sender's time at the receipt `at`, by the clock of this birth with the receipt `born`.
    pub fn clock_at(&self, born: Receipt, at: Receipt) -> Option<u64> {
        let elapsed_ms = at.timestamp_ms.saturating_sub(born.timestamp_ms);
        Some(self.timestamp?.saturating_add_signed(elapsed_ms))
    }

    /// Whether the timestamp of a message with the receipt `at` fits the clock of this birth, which may
    /// stand still. `drift_ms_max` narrows the usual tolerance.
    pub fn is_in_pace(&self, born: Receipt, at: Receipt, sent_ms: u64, drift_ms_max: u64) -> bool {
        let age_ms = at.timestamp_ms.abs_diff(born.timestamp_ms);
        let drift_ms_max = drift_ms_max.min(DRIFT_MS_MAX.max(age_ms / DRIFT_PART));
        let fits = |clock_ms: u64| clock_ms.abs_diff(sent_ms) <= drift_ms_max;
        self.timestamp == Some(sent_ms) || self.clock_at(born, at).is_none_or(fits)
    }

    /// Returns the same declarations, for the data that follows a step of the sender's clock.
    #[must_use]
    pub fn without_timestamp(&self) -> Self {
        Self {
            table: self.table.clone(),
            timestamp: None,
            ..*self
        }
    }

    /// The approximate size of the declarations in memory.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns a birth's payload with the same declarations, and no value but that of `bdSeq`.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut payload = self.table.encode(self.bd_seq);
        put_number(&mut payload, 1, self.timestamp);
        payload
    }
}

pub(crate) fn put_number(message: &mut Vec<u8>, field: u32, number: Option<u64>) {
    if let Some(number) = number {
        put(message, field, Wire::Varint(number));
    }
}

impl Table {
    /// `path_bytes` is the length of the names of the enclosing templates.
    fn parse(
        message: &[u8],
        depth: usize,
        path_bytes: usize,
        budget: &mut Budget,
    ) -> Result<Self, Error> {
        if depth > DEPTH_MAX {
            return Err(Error::TooLarge);
        }
        budget.spend(TABLE_BYTES)?;

        let mut table = Self::default();
        for metric in metrics(message) {
            let metric = metric?;
            let Metric {
                name,
                alias,
                datatype,
                value,
                ..
            } = metric;
            let is_definition = depth == 0 && metric.is_definition();
            if name.is_empty() || is_definition || table.by_name.contains_key(name) {
                continue;
            }

            let path_bytes = path_bytes + name.len();
            budget.spend(METRIC_BYTES + path_bytes)?;
            let members = match value {
                RawValue::Template(template) => Some(Box::new(Self::parse(
                    template,
                    depth + 1,
                    path_bytes,
                    budget,
                )?)),
                _ => None,
            };
            let declaration = Declaration {
                datatype,
                alias,
                members,
            };
            table.by_name.insert(name.into(), declaration);
        }

        for (name, declaration) in &table.by_name {
            if let Some(alias) = declaration.alias {
                table
                    .by_alias
                    .entry(alias)
                    .and_modify(|owner| *owner = None)
                    .or_insert_with(|| Some(name.clone()));
            }
        }

        Ok(table)
    }

    fn encode(&self, bd_seq: Option<u64>) -> Vec<u8> {
        let mut message = Vec::new();
        for (name, declaration) in &self.by_name {
            let mut metric = Vec::new();
            put(&mut metric, 1, Wire::Bytes(name.as_bytes()));
            put_number(&mut metric, 2, declaration.alias);
            put_number(&mut metric, 4, Some(declaration.datatype));
            if **name == *BD_SEQ {
                put_number(&mut metric, 11, bd_seq);
            }
            if let Some(members) = &declaration.members {
                put(&mut metric, 18, Wire::Bytes(&members.encode(None)));
            }
            put(&mut message, 2, Wire::Bytes(&metric));
        }
        message
    }

    /// Whether this table decodes the data of a birth with the `former` table just as that one does.
    pub(crate) fn keeps_aliases_of(&self, former: &Self) -> bool {
        former
            .by_name
            .iter()
            .all(|(name, declaration)| self.by_name.get(name) == Some(declaration))
    }

    /// Returns the type of each metric, and of each plain member of a template as `NAME/MEMBER`.
    pub(crate) fn types(&self) -> BTreeMap<Arc<str>, u64> {
        let mut types = BTreeMap::new();
        self.add_types("", &mut types);
        types
    }

    fn add_types(&self, path: &str, types: &mut BTreeMap<Arc<str>, u64>) {
        for (name, declaration) in &self.by_name {
            if let Some(members) = &declaration.members {
                members.add_types(&format!("{path}{name}/"), types);
            }
            if path.is_empty() || declaration.members.is_none() {
                types.insert(format!("{path}{name}").into(), declaration.datatype);
            }
        }
    }

    /// Returns a metric's own name, or else the name that its alias stands for.
    pub(crate) fn name_of<'a>(&'a self, metric: &Metric<'a>) -> Option<&'a str> {
        if metric.name.is_empty() {
            self.by_alias.get(&metric.alias?)?.as_deref()
        } else {
            Some(metric.name)
        }
    }

    /// Returns the value of the metric `bdSeq` in a payload.
    pub(crate) fn bd_seq_in(&self, payload: &[u8]) -> Result<Option<u64>, Error> {
        for metric in metrics(payload) {
            let metric = metric?;
            if let (Some(BD_SEQ), RawValue::Integer(number)) = (self.name_of(&metric), metric.value)
            {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }
}
