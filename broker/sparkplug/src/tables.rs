//! Follows the births and deaths in one partition, and turns the partition's messages into readings.
//!
//! A *sender* is an edge node or a device. Its key is `GROUP/NODE/DEVICE`, with an empty device for
//! the edge node, so an edge node's key is the prefix of the keys of its devices. The stored
//! numbering of an edge node has the key `GROUP/NODE`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use mainstem_payload::wire::{Wire, put};
use serde_json::Value;

use crate::{
    Birth, Error, Kind, Numbering, Stamp, Topic, Verdict,
    birth::{Table, put_number},
    eviction::{Candidate, shrink_together},
    history::History,
    message::{self, Metric, Payload, RawValue, fields, metrics},
    replay::{CHECKSUM_BYTES, Replay},
    sequence::Sequence,
    value::{Converter, type_name},
};

const BAD: i32 = 0;
const GOOD: i32 = 192;
const STALE: i32 = 500;

/// The offset of a message in its partition, and the time at which the broker received it.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    pub offset: i64,
    pub timestamp_ms: i64,
}

/// One value of one metric.
#[derive(Debug, PartialEq)]
pub struct Reading {
    /// The sender, as `GROUP/NODE/DEVICE`.
    pub sender: Arc<str>,
    pub name: Arc<str>,
    pub is_historical: bool,
    /// False for the stale reading that a death or a rebirth implies.
    is_sent: bool,
    datatype: &'static str,
    value: Value,
    timestamp_ms: u64,
    quality: i32,
}

/// The outcome of one message.
#[derive(Debug, Default, PartialEq)]
pub struct Decoded {
    pub readings: Vec<Reading>,
    /// The reason for each metric that was skipped.
    pub skipped: Vec<Error>,
}

/// The last birth of each sender in one partition.
#[derive(Debug, Default)]
pub struct Tables {
    senders: BTreeMap<Arc<str>, SenderState>,
    /// The senders whose stored form has changed since [`Tables::take_changes`].
    changed: BTreeSet<Arc<str>>,
    /// The numbering of each edge node that has a sender, by the edge node's key.
    numberings: BTreeMap<String, Numbering>,
    /// The edge nodes whose numbering has changed since [`Tables::take_numberings`].
    renumbered: BTreeSet<String>,
    memory_bytes: usize,
}

#[derive(Debug, Default)]
struct SenderState {
    birth: Birth,
    born: Receipt,
    history: History,
    is_dead: bool,
    /// The metrics that have had no value since the death of a sender that has resumed without a birth.
    /// Another death skips them, so that two tiny messages cannot write all metrics again.
    still_stale: BTreeSet<Arc<str>>,
    /// True if a later birth may have been missed. The birth then serves only for a death.
    is_outdated: bool,
    /// The numbers of an edge node's messages, which include those of its devices.
    sequence: Sequence,
    replay: Replay,
}

fn node_key(topic: &Topic<'_>) -> String {
    format!("{}/{}/", topic.group, topic.node)
}

fn sender_key(topic: &Topic<'_>) -> Arc<str> {
    (node_key(topic) + topic.device.unwrap_or_default()).into()
}

fn numbering_bytes(node: &str) -> usize {
    node.len() + Numbering::MEMORY_BYTES
}

/// Converts the metrics of a birth or a data message. `sent_ms` is the time of a metric without one.
fn read(sender: &Arc<str>, payload: &[u8], table: &Table, sent_ms: u64) -> Result<Decoded, Error> {
    let mut decoded = Decoded::default();
    let mut converter = Converter::strict();
    let mut member_converter = Converter::strict();

    for metric in metrics(payload) {
        let metric = metric?;
        if metric.is_definition() {
            continue;
        }

        match converter.resolve(&metric, table, 0) {
            Ok(resolved) => {
                let reading = Reading {
                    sender: sender.clone(),
                    name: resolved.name.into(),
                    is_historical: metric.is_historical,
                    is_sent: true,
                    datatype: resolved.datatype,
                    value: resolved.value,
                    timestamp_ms: metric.timestamp.unwrap_or(sent_ms),
                    quality: metric.quality()?.unwrap_or(GOOD),
                };

                let mut members = Vec::new();
                let added =
                    reading.add_members(&metric, table, &mut member_converter, &mut members);
                decoded.skipped.extend(added.err());
                members.retain(|member| !table.by_name.contains_key(&member.name));
                decoded.readings.push(reading);
                decoded.readings.append(&mut members);
            }
            Err(Error::TooLarge) => {
                decoded.skipped.push(Error::TooLarge);
                break;
            }
            Err(error) => decoded.skipped.push(error),
        }
    }

    Ok(decoded)
}

impl From<Error> for Decoded {
    fn from(error: Error) -> Self {
        Self {
            readings: Vec::new(),
            skipped: vec![error],
        }
    }
}

// === impl Reading ===

impl Reading {
    /// Adds a reading `NAME/MEMBER` for each declared plain member, if `metric` is a template. An
    /// update may carry only some members, so each member needs a key of its own.
    fn add_members(
        &self,
        metric: &Metric<'_>,
        table: &Table,
        converter: &mut Converter,
        readings: &mut Vec<Self>,
    ) -> Result<(), Error> {
        let RawValue::Template(template) = metric.value else {
            return Ok(());
        };
        let declared = table
            .name_of(metric)
            .and_then(|name| table.by_name.get(name));
        let Some(table) = declared.and_then(|declared| declared.members.as_deref()) else {
            return Ok(());
        };

        for member in metrics(template) {
            let member = member?;
            converter.budget.spend(self.name.len())?;
            let resolved = converter.resolve(&member, table, 0)?;
            let reading = Self {
                sender: self.sender.clone(),
                name: format!("{}/{}", self.name, resolved.name).into(),
                is_historical: self.is_historical || member.is_historical,
                is_sent: true,
                datatype: resolved.datatype,
                value: resolved.value,
                timestamp_ms: member.timestamp.unwrap_or(self.timestamp_ms),
                quality: member.quality()?.unwrap_or(self.quality),
            };

            match table.by_name.get(resolved.name.as_str()) {
                Some(declared) if declared.members.is_none() => readings.push(reading),
                _ => reading.add_members(&member, table, converter, readings)?,
            }
        }
        Ok(())
    }

    /// Whether the payload has the value. Otherwise the reading only marks a declared metric as stale.
    pub fn is_sent(&self) -> bool {
        self.is_sent
    }

    /// Returns the value of the reading's record.
    pub fn to_json(&self) -> String {
        let mut ids = self.sender.split('/');
        let mut next_id = || Value::from(ids.next().filter(|id| !id.is_empty()));
        let quality = match self.quality {
            BAD => "bad",
            GOOD => "good",
            STALE => "stale",
            code => &code.to_string(),
        };
        format!(
            r#"{{"group":{},"node":{},"device":{},"name":{},"type":"{}","value":{},"timestamp":{},"historical":{},"quality":"{quality}"}}"#,
            next_id(),
            next_id(),
            next_id(),
            Value::from(&*self.name),
            self.datatype,
            self.value,
            self.timestamp_ms,
            self.is_historical,
        )
    }
}

// === impl Tables ===

impl Tables {
    /// Applies the partition's next message. `is_last_birth` is asked whether the caller has passed
    /// on every birth of the sender since the one with the given receipt.
    pub fn apply(
        &mut self,
        topic: &Topic<'_>,
        payload: &[u8],
        receipt: Receipt,
        is_last_birth: impl FnOnce(Receipt) -> bool,
    ) -> Result<Decoded, Error> {
        if topic.kind == Kind::Command {
            return Ok(Decoded::default());
        }

        let node = node_key(topic);
        let verdict = self.note_number(&node, topic, Stamp::of(topic, payload));
        if verdict == Verdict::Gap {
            self.outdate_with_devices(&node);
        }

        let decoded = self.decode(topic, payload, receipt, verdict, is_last_birth);
        self.drop_unused_numbering(&node);
        decoded
    }

    fn note_number(&mut self, node: &str, topic: &Topic<'_>, stamp: Option<Stamp>) -> Verdict {
        self.renumbered.insert(node.to_owned());
        let numbering = self.numberings.entry(node.to_owned()).or_insert_with(|| {
            self.memory_bytes += numbering_bytes(node);
            Numbering::default()
        });
        numbering.note(topic, stamp)
    }

    /// Applies a birth, data or a death, whose number has been noted with the result `verdict`.
    fn decode(
        &mut self,
        topic: &Topic<'_>,
        payload: &[u8],
        receipt: Receipt,
        verdict: Verdict,
        is_last_birth: impl FnOnce(Receipt) -> bool,
    ) -> Result<Decoded, Error> {
        let key = sender_key(topic);
        let node = node_key(topic);
        let latest_data_ms = self
            .senders
            .get(node.as_str())
            .map_or(Some(0), |node| node.sequence.latest_data_ms);
        let received_ms = u64::try_from(receipt.timestamp_ms).unwrap_or(0);

        match topic.kind {
            // Even a birth that cannot be read ends the former aliases.
            Kind::Birth => self.outdate_with_devices(&key),
            Kind::Death if Payload::parse(payload).is_err() => {
                return Ok(self.mark_dead(&key, received_ms));
            }
            Kind::Data | Kind::Death | Kind::Command => {}
        }

        let payload = message::expand(payload)?;
        let head = Payload::parse(&payload)?;
        let sent_ms = head.timestamp.unwrap_or(received_ms);
        let seq = head.seq.and_then(|seq| u8::try_from(seq).ok());
        let unknown = Table::default();
        let may_be_foreign = (topic.device.is_some() || topic.kind == Kind::Data)
            && self.note_for_replay(&node, &key, seq, head.timestamp, &payload, receipt);

        if topic.kind == Kind::Birth {
            self.advance(&node, seq);
            if let Some(node) = self.senders.get_mut(node.as_str()) {
                node.sequence.clock_ms = head.timestamp.or(node.sequence.clock_ms);
            }

            let birth = Birth::parse(&payload)?;
            let history = self.senders.get(&key).map(|former| {
                let keeps_aliases = birth.keeps_aliases_of(&former.birth);
                let until_ms = latest_data_ms.filter(|ms| *ms > 0).unwrap_or(sent_ms);
                // The clock may have stepped back since the data that the history has not seen.
                let former_ms = former.birth.clock_at(former.born, receipt).unwrap_or(0);
                former
                    .history
                    .after_birth(keeps_aliases, until_ms.max(former_ms))
            });
            let mut state = SenderState {
                birth,
                born: receipt,
                history: history.unwrap_or_default(),
                ..SenderState::default()
            };

            if let Some(former) = self.senders.get_mut(&key) {
                state.replay = std::mem::take(&mut former.replay);
            }
            state.replay.restart(seq, head.timestamp);
            state.sequence.last = seq;
            state.sequence.clock_ms = head.timestamp;
            state.sequence.latest_data_ms = latest_data_ms;

            let mut decoded =
                read(&key, &payload, &state.birth.table, sent_ms).unwrap_or_else(Decoded::from);
            let declared = state.birth.table.types();
            let mut ended = self.mark_dead(&key, sent_ms).readings;
            ended.retain(|stale| stale.sender != key || !declared.contains_key(&stale.name));
            decoded.readings.append(&mut ended);

            self.insert(key.clone(), state);
            self.changed.insert(key);
            return Ok(decoded);
        }

        if self
            .usable(&key)
            .is_some_and(|state| !is_last_birth(state.born))
        {
            self.outdate(&key);
        }

        match (topic.kind, topic.device) {
            (Kind::Death, Some(_)) => {
                self.advance(&node, seq);
                Ok(self.mark_dead(&key, sent_ms))
            }
            (Kind::Death, None) => {
                if let Some(SenderState { birth, .. }) = self.usable(&key)
                    && birth.outlives(&payload)
                {
                    return Ok(Decoded::default());
                }
                // The death is a will, whose own timestamp dates from the CONNECT.
                Ok(self.mark_dead(&key, received_ms))
            }
            _ => {
                let table = if may_be_foreign {
                    None
                } else {
                    self.table_for_data(&node, &key, seq, head.timestamp, &payload)
                };
                let table = match table {
                    Some(table) if verdict != Verdict::Doubtful => table,
                    _ => &unknown,
                };
                let decoded = read(&key, &payload, table, sent_ms)?;
                if let Some(state) = self.senders.get_mut(&key) {
                    for reading in &decoded.readings {
                        state.still_stale.remove(&reading.name);
                    }
                }
                Ok(decoded)
            }
        }
    }

    /// Notes a numbered message, and returns whether it is suspect and dates from a time of other aliases.
    fn note_for_replay(
        &mut self,
        node: &str,
        key: &str,
        seq: Option<u8>,
        sent_ms: Option<u64>,
        payload: &[u8],
        receipt: Receipt,
    ) -> bool {
        let sender = self.senders.get(key).zip(sent_ms);
        let left_ms =
            sender.and_then(|(state, ms)| Some(state.history.foreign_end_after(ms)? - ms));
        // A repeat tends to lie near the end of the former data, however small the step was.
        let is_in_pace = sender.is_none_or(|(SenderState { birth, born, .. }, ms)| {
            birth.is_in_pace(*born, receipt, ms, left_ms.unwrap_or(u64::MAX))
        });
        let is_suspect = self.senders.get_mut(node).map_or(!is_in_pace, |node| {
            node.replay.note(seq, sent_ms, payload, is_in_pace)
        });
        is_suspect && left_ms.is_some()
    }

    /// Returns the table of the birth that a data message refers to, if that birth is known.
    fn table_for_data(
        &mut self,
        node: &str,
        key: &Arc<str>,
        seq: Option<u8>,
        sent_ms: Option<u64>,
        payload: &[u8],
    ) -> Option<&Table> {
        let is_next = self
            .senders
            .get(node)
            .and_then(|node| node.sequence.is_continued_by(seq));
        if !self.senders.contains_key(key) {
            // The sender's first birth must know that data with unknown aliases came before it.
            let unborn = SenderState {
                birth: Birth::parse(&[]).ok()?,
                is_outdated: true,
                ..SenderState::default()
            };
            self.insert(key.clone(), unborn);
        }

        let SenderState { birth, history, .. } = self.senders.get(key)?;
        let older_ms = if sent_ms < birth.timestamp {
            sent_ms
        } else {
            None
        };
        if older_ms.is_some_and(|ms| history.is_foreign(ms)) {
            return None;
        }

        let former_ms = older_ms.and_then(|ms| history.own_end_after(ms).min(birth.timestamp));
        if let Some(SenderState { sequence, .. }) = self.senders.get_mut(node)
            && sequence.detect_repeat(seq, sent_ms, former_ms)
        {
            // A link or a bridge has repeated a message, which must not disturb the numbers.
            return self.usable(key).map(|state| &*state.birth.table);
        }

        self.advance(node, seq);
        if let Some(SenderState { sequence, .. }) = self.senders.get_mut(node) {
            sequence.note_data_time(is_next == Some(true), sent_ms, payload);
        }

        let state = self.senders.get_mut(key)?;
        if state.revive() {
            state.is_outdated |= is_next != Some(true);
            self.changed.insert(key.clone());
        }
        state.history.note(sent_ms, !state.is_outdated);
        self.usable(key).map(|state| &*state.birth.table)
    }

    /// Notes the number of a message from an edge node or its devices. After a death, only the next
    /// number shows that the death was a late will, rather than that a birth is missing.
    fn advance(&mut self, node: &str, seq: Option<u8>) {
        let Some(state) = self.senders.get_mut(node) else {
            return;
        };
        let is_next = state.sequence.is_continued_by(seq) == Some(true);
        state.sequence.last = seq;

        if state.revive() {
            self.changed.insert(node.into());
            if !is_next {
                self.outdate_with_devices(node);
            }
        }
    }

    /// Returns a stale reading for each metric of a sender and its devices, except dead ones.
    fn mark_dead(&mut self, key: &str, timestamp_ms: u64) -> Decoded {
        let mut decoded = Decoded::default();
        for sender in self.with_devices(key) {
            let Some(state) = self.senders.get_mut(&sender).filter(|state| !state.is_dead) else {
                continue;
            };
            state.is_dead = true;
            let still_stale = std::mem::take(&mut state.still_stale);

            let declared = state
                .birth
                .table
                .types()
                .into_iter()
                .filter(|(name, _)| !still_stale.contains(name));
            decoded
                .readings
                .extend(declared.map(|(name, datatype)| Reading {
                    sender: sender.clone(),
                    name,
                    is_historical: false,
                    is_sent: false,
                    datatype: type_name(datatype),
                    value: Value::Null,
                    timestamp_ms,
                    quality: STALE,
                }));
            self.changed.insert(sender);
        }
        decoded
    }

    fn usable(&self, key: &str) -> Option<&SenderState> {
        self.senders.get(key).filter(|state| !state.is_outdated)
    }

    fn outdate(&mut self, key: &Arc<str>) {
        if let Some(state) = self.senders.get_mut(key).filter(|state| !state.is_outdated) {
            state.is_outdated = true;
            self.changed.insert(key.clone());
        }
    }

    fn outdate_with_devices(&mut self, key: &str) {
        for sender in self.with_devices(key) {
            self.outdate(&sender);
        }
    }

    /// Returns the known senders among `key` and, if that is an edge node, its devices.
    fn with_devices(&self, key: &str) -> Vec<Arc<str>> {
        let later = self
            .senders
            .range::<str, _>((Bound::Included(key), Bound::Unbounded));
        let belongs =
            |other: &Arc<str>| **other == *key || (key.ends_with('/') && other.starts_with(key));
        later
            .map(|(other, _)| other.clone())
            .take_while(belongs)
            .collect()
    }

    fn insert(&mut self, key: Arc<str>, state: SenderState) {
        self.memory_bytes += state.memory_bytes(&key);
        if let Some(former) = self.senders.insert(key.clone(), state) {
            self.memory_bytes -= former.memory_bytes(&key);
        }
    }

    pub(crate) fn remove(&mut self, key: &str) {
        if let Some((key, state)) = self.senders.remove_entry(key) {
            self.memory_bytes -= state.memory_bytes(&key);
            self.changed.insert(key);
        }
        if let Some(at) = key.rfind('/') {
            self.drop_unused_numbering(&key[..=at]);
        }
    }

    fn drop_unused_numbering(&mut self, node: &str) {
        let first = self
            .senders
            .range::<str, _>((Bound::Included(node), Bound::Unbounded))
            .next();
        if first.is_none_or(|(sender, _)| !sender.starts_with(node)) {
            self.drop_numbering(node);
        }
    }

    fn drop_numbering(&mut self, node: &str) {
        if let Some((node, _)) = self.numberings.remove_entry(node) {
            self.memory_bytes -= numbering_bytes(&node);
            self.renumbered.insert(node);
        }
    }

    /// The approximate size of the tables in memory.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Like [`shrink_together`], for the tables of one partition.
    pub fn shrink_to(&mut self, bytes_max: usize) -> u64 {
        shrink_together(&mut [self], bytes_max)
    }

    /// Iterates over the senders by key, so that those of one edge node are adjacent.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = Candidate> {
        self.senders.iter().map(|(key, state)| Candidate {
            key: key.clone(),
            born: state.born,
            bytes: state.memory_bytes(key),
            has_names: !state.is_dead && !state.is_outdated,
        })
    }

    /// Iterates over the senders that have changed since the last call, each with its stored form,
    /// or with `None` if it is forgotten.
    pub fn take_changes(&mut self) -> impl Iterator<Item = (Arc<str>, Option<Vec<u8>>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|key| {
            let stored = self.senders.get(&key).map(SenderState::encode);
            (key, stored)
        })
    }

    /// Like [`Tables::take_changes`], for the numberings of the edge nodes. Each message changes one, so
    /// they are stored apart from the births, which can be large.
    pub fn take_numberings(&mut self) -> impl Iterator<Item = (Arc<str>, Option<Vec<u8>>)> {
        let renumbered = std::mem::take(&mut self.renumbered);
        renumbered.into_iter().map(|node| {
            let stored = self.numberings.get(&node).and_then(Numbering::encode);
            (node.trim_end_matches('/').into(), stored)
        })
    }

    /// Applies one item of [`Tables::take_changes`] or [`Tables::take_numberings`]. A corrupt item
    /// forgets its sender or its numbering.
    pub fn load(&mut self, key: &str, stored: Option<&[u8]>) {
        if key.matches('/').count() == 1 {
            self.load_numbering(format!("{key}/"), stored);
            return;
        }

        match stored.map(SenderState::decode) {
            Some(Ok(state)) => self.insert(key.into(), state),
            Some(Err(_)) | None => self.remove(key),
        }
        self.changed.remove(key);
    }

    fn load_numbering(&mut self, node: String, stored: Option<&[u8]>) {
        self.drop_numbering(&node);
        self.renumbered.remove(&node);
        if let Some(Ok(numbering)) = stored.map(Numbering::decode) {
            self.memory_bytes += numbering_bytes(&node);
            self.numberings.insert(node, numbering);
        }
    }
}

// === impl SenderState ===

impl SenderState {
    fn memory_bytes(&self, key: &str) -> usize {
        let checksum_bytes = if key.ends_with('/') {
            CHECKSUM_BYTES
        } else {
            0
        };
        key.len() + self.birth.memory_bytes() + checksum_bytes
    }

    /// Notes a message from the sender, and returns whether the sender was dead.
    fn revive(&mut self) -> bool {
        if self.is_dead {
            self.still_stale = self.birth.table.types().into_keys().collect();
        }
        std::mem::take(&mut self.is_dead)
    }

    fn encode(&self) -> Vec<u8> {
        let mut stored = Vec::new();
        put(&mut stored, 1, Wire::Bytes(&self.birth.encode()));
        put_number(&mut stored, 2, Some(self.born.offset.cast_unsigned()));
        put_number(&mut stored, 3, Some(self.born.timestamp_ms.cast_unsigned()));
        put_number(&mut stored, 4, self.is_dead.then_some(1));
        put_number(&mut stored, 5, self.is_outdated.then_some(1));
        put_number(&mut stored, 7, self.history.foreign_end_ms());
        // A living sender's number changes without a new record.
        if self.is_dead {
            put_number(&mut stored, 6, self.sequence.last.map(u64::from));
        }
        stored
    }

    fn decode(stored: &[u8]) -> Result<Self, Error> {
        let mut state = Self::default();
        let mut foreign_end_ms = None;
        for field in fields(stored) {
            match field? {
                (1, Wire::Bytes(birth)) => state.birth = Birth::parse(birth)?,
                (2, Wire::Varint(offset)) => state.born.offset = offset.cast_signed(),
                (3, Wire::Varint(time)) => state.born.timestamp_ms = time.cast_signed(),
                (7, Wire::Varint(time)) => foreign_end_ms = Some(time),
                (4, _) => state.is_dead = true,
                (5, _) => state.is_outdated = true,
                (6, Wire::Varint(seq)) => state.sequence.last = u8::try_from(seq).ok(),
                _ => {}
            }
        }

        // The data since a birth became outdated is not stored.
        if state.is_outdated {
            foreign_end_ms = None;
        }
        state.history = History::restore(foreign_end_ms);
        Ok(state)
    }
}
