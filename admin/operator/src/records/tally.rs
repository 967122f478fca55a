//! Aggregates the records of one scan by name and time step. The module does no I/O.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use mainstem_admin_types::operator::{Encoding, Figure, Grouping, Numbers, Summary};
use mainstem_record::RecordView;
use mainstem_sparkplug::Birth;

use super::{
    decoder::{Framing, Stored},
    payload,
    view::{Viewer, decoded, excerpt},
};

/// The maximum bytes that a summary of records keeps of the latest value, and of a record key that
/// serves as the summary's name.
const KEPT_BYTES_MAX: usize = 512;
/// The estimated bytes of JSON that each summary adds to a page, beyond its name and value.
const OVERHEAD_BYTES: usize = 192;

#[derive(Default)]
pub(super) struct Tally {
    /// The groups by name and time step. A group is boxed, because most names have only one, and a
    /// map's smallest node has room for eleven.
    groups: HashMap<String, BTreeMap<i64, Box<Group>>>,
    /// The approximate size of the summaries' JSON.
    pub(super) bytes: usize,
}

#[derive(Default)]
struct Group {
    count: u64,
    last_ms: i64,
    /// The first bytes of the latest value among the summarised records.
    start: Vec<u8>,
    framing: Framing,
    birth: Option<Arc<Birth>>,
    /// The full size of the latest value among the summarised records. `None` for a tombstone, and
    /// if a field is measured.
    bytes: Option<usize>,
    numbers: Option<Numbers>,
}

impl Tally {
    /// Adds a matching record to the summary of its MQTT topic or key and time step. Returns the
    /// length of the summary's name if the record opens a new summary. `name` is a scratch buffer.
    pub(super) fn add(
        &mut self,
        viewer: &Viewer,
        grouping: &Grouping,
        record: &RecordView<'_>,
        is_mqtt: bool,
        name: &mut String,
    ) -> Option<usize> {
        let time = if grouping.is_by_arrival {
            record.arrival
        } else {
            record.timestamp
        };
        let time_ms = match grouping.step_ms {
            Some(_) if time.0 < 0 => return None,
            Some(step_ms) => time.0 - time.0.checked_rem(step_ms)?,
            None => 0,
        };
        let measured = match &grouping.field {
            Some(path) => {
                let fields = viewer.fields(record, is_mqtt)?;
                let value = Figure::of(&payload::number(fields.get(path)?)?)?;
                Some(Numbers::of(value, fields.is_guess()))
            }
            None => None,
        };

        if grouping.is_merged {
            name.clear();
        } else if !viewer.mqtt_name(record, is_mqtt, name) {
            let key = match record.key {
                Some(key) if viewer.has_kafka => key,
                _ => &[],
            };
            name.clear();
            name.push_str(&String::from_utf8_lossy(
                &key[..key.len().min(KEPT_BYTES_MAX)],
            ));
        }

        let steps = match self.groups.get_mut(name.as_str()) {
            Some(steps) => steps,
            None => self.groups.entry(name.clone()).or_default(),
        };
        let group = steps.entry(time_ms).or_default();
        self.bytes -= group.start.len();
        group.add(viewer, record, is_mqtt, measured);
        self.bytes += group.start.len();
        if group.count > 1 {
            return None;
        }

        self.bytes += OVERHEAD_BYTES + name.len();
        Some(name.len())
    }

    pub(super) fn finish(self, viewer: &Viewer, summaries: &mut Vec<Summary>) {
        let requested = viewer.probe.encoding.unwrap_or(Encoding::Auto);
        let mut groups = Vec::from_iter(self.groups);
        groups.sort_unstable_by(|one, other| one.0.cmp(&other.0));

        for (name, steps) in groups {
            for (time_ms, group) in steps {
                let is_whole = group.bytes == Some(group.start.len());
                let stored = Stored {
                    value: &group.start,
                    framing: group.framing,
                    birth: group.birth.as_deref(),
                };
                let found = if is_whole {
                    viewer.decoder.decode(stored)
                } else {
                    None
                };

                let shown = viewer.shown_value(stored);
                let value = group.bytes.map(|bytes| {
                    let mut value = excerpt(shown, KEPT_BYTES_MAX);
                    value.bytes = bytes - (group.start.len() - shown.len());
                    value
                });

                summaries.push(Summary {
                    name: name.clone(),
                    time_ms,
                    count: group.count,
                    last_ms: group.last_ms,
                    value,
                    decoded: found.and_then(|(encoding, value)| {
                        decoded(requested, encoding, &value, KEPT_BYTES_MAX)
                    }),
                    numbers: group.numbers,
                });
            }
        }
    }
}

impl Group {
    fn add(
        &mut self,
        viewer: &Viewer,
        record: &RecordView<'_>,
        is_mqtt: bool,
        measured: Option<Numbers>,
    ) {
        self.count += 1;
        let is_last = self.count == 1 || record.timestamp.0 >= self.last_ms;
        if is_last {
            self.last_ms = record.timestamp.0;
        }

        if let Some(measured) = measured {
            let numbers = self.numbers.get_or_insert(measured);
            numbers.merge(&measured, 1.0 / self.count as f64);
            if is_last {
                numbers.last = measured.last;
            }
        } else if is_last {
            let value = record.value.unwrap_or_default();
            // One extra byte lets `excerpt` see that the value is truncated.
            let kept = value.len().min(record.prefix_len() + KEPT_BYTES_MAX + 1);
            self.framing = Stored::of(record, is_mqtt)
                .map(|stored| stored.framing)
                .unwrap_or_default();
            self.birth = viewer.births.at(record.offset).cloned();
            self.start.clear();
            self.start.extend_from_slice(&value[..kept]);
            self.bytes = record.value.map(<[u8]>::len);
        }
    }
}
