//! The in-memory table of the messages that wait in one partition of `__mqtt_delayed`. The table
//! does no I/O.
//!
//! The nodes that accept messages have different clocks, and see a clock step at different moments.
//! So the log decides the order of messages with the same topic and the same delay: no such message
//! is due before an earlier one.
//!
//! Every node has these tables. A message takes about 200 bytes here beyond what the limit counts.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use bytes::Bytes;

use mainstem_env::{ClockSteps, Timeline};
use mainstem_record::murmur2;

use super::records::{Envelope, Id, Intent, Lane};

/// The maximum number of messages in one round. A partition's producer state holds this many QoS 2
/// sequences per session, so the partition recognises every message of a repeated round.
const ROUND_MESSAGES_MAX: usize = 128;
/// A round ends with the message that brings the round to this size.
const ROUND_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(super) struct DelayedTable {
    messages: BTreeMap<Id, WaitingMessage>,
    /// The messages of each lane, ordered by due wall time and then by place. No lane is empty.
    lanes: BTreeMap<Lane, BTreeMap<(i64, u64), Id>>,
    /// The number of waiting messages in each series, and the due time of the last one.
    series: BTreeMap<Series, (usize, i64)>,
    next_place: u64,
    /// The clock steps that the due times account for.
    steps: ClockSteps,
    /// The last intent of each lane. An intent may name messages that are gone.
    intents: BTreeMap<Lane, Intent>,
    bytes: usize,
}

/// A hash of a topic, and a delay in milliseconds.
type Series = (u32, i64);

struct WaitingMessage {
    lane: Lane,
    /// The message's series. `None` if the message is due at an absolute time.
    series: Option<Series>,
    /// A counter that rises in log order.
    place: u64,
    due_ms: i64,
    /// The encoded [`Envelope`].
    value: Bytes,
}

impl DelayedTable {
    /// Applies the next record of the partition. Returns `None` if the record is corrupt.
    pub(super) fn apply(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        time: &Timeline,
    ) -> Option<()> {
        self.follow_steps(time);
        if let Some(lane) = Lane::of_key(key) {
            self.intents.insert(lane, Intent::decode(value?)?);
            return Some(());
        }
        let id = Id::parse(key)?;
        self.remove(id);
        if let Some(value) = value.map(Bytes::copy_from_slice) {
            self.insert(id, value, time)?;
        }
        Some(())
    }

    /// Recomputes the due times if the clock has been stepped.
    pub(super) fn follow_steps(&mut self, time: &Timeline) {
        if self.steps == *time.steps() {
            return;
        }
        self.steps = time.steps().clone();
        self.lanes.clear();
        self.series.clear();
        self.bytes = 0;
        let mut all = Vec::from_iter(std::mem::take(&mut self.messages));
        all.sort_unstable_by_key(|(_, waiting)| waiting.place);
        for (id, waiting) in all {
            self.insert(id, waiting.value, time);
        }
    }

    fn insert(&mut self, id: Id, value: Bytes, time: &Timeline) -> Option<()> {
        let envelope = Envelope::decode(&value)?;
        let lane = Lane::of(&envelope.publish.topic);

        let mut due_ms = envelope.due_ms(id, time);
        let topic = murmur2(envelope.publish.topic.as_bytes()).cast_unsigned();
        let series = envelope
            .accepted_ms
            .map(|accepted_ms| (topic, id.due_ms.saturating_sub(accepted_ms)));
        if let Some(series) = series {
            let (count, last_due_ms) = self.series.entry(series).or_insert((0, due_ms));
            due_ms = due_ms.max(*last_due_ms);
            *last_due_ms = due_ms;
            *count += 1;
        }

        let place = self.next_place;
        self.next_place += 1;
        self.bytes += value.len();
        self.lanes
            .entry(lane)
            .or_default()
            .insert((due_ms, place), id);
        self.messages.insert(
            id,
            WaitingMessage {
                lane,
                series,
                place,
                due_ms,
                value,
            },
        );
        Some(())
    }

    fn remove(&mut self, id: Id) {
        let Some(WaitingMessage {
            lane,
            series,
            place,
            due_ms,
            value,
        }) = self.messages.remove(&id)
        else {
            return;
        };

        self.bytes -= value.len();
        if let Some(series) = series
            && let Some((count, _)) = self.series.get_mut(&series)
        {
            *count -= 1;
            if *count == 0 {
                self.series.remove(&series);
            }
        }

        let ids = self.lanes.entry(lane).or_default();
        ids.remove(&(due_ms, place));
        if ids.is_empty() {
            self.lanes.remove(&lane);
        }
    }

    /// Returns the number and the total bytes of the waiting messages.
    pub(super) fn totals(&self) -> (usize, usize) {
        (self.messages.len(), self.bytes)
    }

    pub(super) fn value(&self, id: Id) -> Option<Bytes> {
        self.messages.get(&id).map(|waiting| waiting.value.clone())
    }

    pub(super) fn page(&self, after: Option<Id>, count: usize) -> Vec<(Id, Bytes)> {
        let rest = self
            .messages
            .range((after.map_or(Unbounded, Excluded), Unbounded));
        let first = rest.take(count);
        first
            .map(|(id, waiting)| (*id, waiting.value.clone()))
            .collect()
    }

    /// Whether an intent names the message, which may then already be in the target topic. Returns
    /// `None` if the message is not waiting.
    pub(super) fn is_intended(&self, id: Id) -> Option<bool> {
        let intent = self.intents.get(&self.messages.get(&id)?.lane);
        Some(intent.is_some_and(|intent| intent.partitions.contains_key(&id)))
    }

    /// Returns each lane with the due time of the lane's first message.
    pub(super) fn deadlines(&self) -> Vec<(Lane, i64)> {
        self.lanes
            .iter()
            .filter_map(|(lane, ids)| Some((*lane, ids.first_key_value()?.0.0)))
            .collect()
    }

    /// Returns the messages of a lane's next round: the remainder of the last round together with
    /// that round's intent, or else the messages that are due.
    pub(super) fn next_round(&self, lane: Lane, now_ms: i64) -> (Vec<(Id, Bytes)>, Option<Intent>) {
        let with_value = |id: &Id| Some((*id, self.value(*id)?));
        if let Some(intent) = self.intents.get(&lane) {
            let left: Vec<_> = intent.partitions.keys().filter_map(with_value).collect();
            if !left.is_empty() {
                return (left, Some(intent.clone()));
            }
        }

        let ids = self.lanes.get(&lane).into_iter().flatten();
        let due = ids
            .take_while(|((due_ms, _), _)| *due_ms <= now_ms)
            .map(|(_, id)| id);
        let mut round = Vec::new();
        let mut bytes = 0;
        for (id, value) in due.take(ROUND_MESSAGES_MAX).filter_map(with_value) {
            // A repeated round follows the order of the intent, which is sorted by id. A backward
            // clock step gives a later message a lower id, so the round ends there.
            if round.last().is_some_and(|(last, _)| *last > id) {
                break;
            }
            bytes += value.len();
            round.push((id, value));
            if bytes >= ROUND_BYTES_MAX {
                break;
            }
        }

        (round, None)
    }
}

#[cfg(test)]
mod tests {
    use mainstem_broker_core::coordinator::KeyValue;
    use mainstem_broker_mapping::{MessageProperties, QoS};
    use mainstem_env::ClockStep;
    use mainstem_record::{PartitionId, PartitionIndex, TopicId};

    use super::*;
    use mainstem_broker_mqtt_base::Publish;

    fn id(due_ms: i64) -> Id {
        Id { due_ms, number: 7 }
    }

    fn message(due_ms: i64) -> KeyValue {
        let envelope = Envelope {
            empty_is_tombstone: false,
            publish: Publish {
                topic: "a/b".to_owned(),
                payload: Bytes::new(),
                qos: QoS::AtLeastOnce,
                retain: false,
                packet_id: 0,
                properties: MessageProperties::default(),
            },
            client_id: "c".into(),
            address: [127, 0, 0, 1].into(),
            note: None,
            user: None,
            accepted_ms: Some(0),
        };
        KeyValue {
            value: Some(envelope.encode()),
            ..id(due_ms).tombstone()
        }
    }

    fn apply(table: &mut DelayedTable, record: &KeyValue) {
        assert_eq!(
            table.apply(&record.key, record.value.as_deref(), &Timeline::at(0)),
            Some(())
        );
    }

    #[test]
    fn a_round_is_finished_before_the_next_and_none_is_early() {
        let (mut table, lane) = (DelayedTable::default(), Lane::of("a"));
        let round = |table: &DelayedTable, now_ms| -> Vec<i64> {
            let (messages, _) = table.next_round(lane, now_ms);
            messages.iter().map(|(id, _)| id.due_ms).collect()
        };
        for due_ms in (10..300).chain(10..20) {
            apply(&mut table, &message(due_ms));
        }
        assert_eq!(table.totals().0, 290);
        assert_eq!(
            (round(&table, 9), round(&table, 11)),
            (vec![], vec![10, 11])
        );
        assert_eq!(round(&table, 999).len(), ROUND_MESSAGES_MAX);

        let partition = PartitionId {
            topic: TopicId(uuid::Uuid::nil()),
            index: PartitionIndex(0),
        };
        let intent = Intent {
            since_ms: 11,
            partitions: [(id(10), partition), (id(11), partition)].into(),
        };
        apply(&mut table, &intent.record(lane));
        apply(&mut table, &message(5));
        apply(&mut table, &id(10).tombstone());
        assert_eq!(round(&table, 999), [11]);
        assert_eq!(table.next_round(lane, 999).1, Some(intent));
        apply(&mut table, &id(11).tombstone());
        assert_eq!(round(&table, 12), [5, 12]);
    }

    #[test]
    fn a_message_from_after_a_step_back_follows_the_earlier_ones() {
        let (from_ms, to_ms) = (90_000_000, 1_000);
        let steps = ClockSteps::new(vec![ClockStep { from_ms, to_ms }], false);
        let (mut table, time) = (DelayedTable::default(), Timeline::new(to_ms + 100, steps));
        let due = [from_ms - 10, to_ms + 10];
        for due_ms in due {
            let KeyValue { key, value } = message(due_ms);
            let mut envelope = Envelope::decode(&value.expect("a value")).expect("valid");
            envelope.accepted_ms = Some(due_ms);
            table.apply(&key, Some(&envelope.encode()), &time);
        }
        for due_ms in due {
            let (round, _) = table.next_round(Lane::of("a"), time.now_ms());
            assert_eq!(Vec::from_iter(round.iter().map(|it| it.0)), [id(due_ms)]);
            table.apply(&id(due_ms).tombstone().key, None, &time);
        }
    }

    #[test]
    fn a_message_from_a_node_whose_clock_is_behind_follows_the_earlier_ones() {
        let (mut table, time) = (DelayedTable::default(), Timeline::at(0));
        let due = [5000, 4000];
        for due_ms in due {
            let KeyValue { key, value } = message(due_ms);
            let mut envelope = Envelope::decode(&value.expect("a value")).expect("valid");
            envelope.accepted_ms = Some(due_ms - 2000);
            table.apply(&key, Some(&envelope.encode()), &time);
        }
        assert!(table.next_round(Lane::of("a"), 4999).0.is_empty());
        for due_ms in due {
            let (round, _) = table.next_round(Lane::of("a"), 5000);
            assert_eq!(Vec::from_iter(round.iter().map(|it| it.0)), [id(due_ms)]);
            table.apply(&id(due_ms).tombstone().key, None, &time);
        }
        assert!(table.series.is_empty());
    }

    #[test]
    fn a_truncated_record_is_corrupt() {
        let (mut table, KeyValue { key, value }) = (DelayedTable::default(), message(1));
        let value = value.expect("a value");
        for end in 0..value.len() {
            assert_eq!(
                table.apply(&key, Some(&value[..end]), &Timeline::at(0)),
                None
            );
        }
        assert_eq!(table.apply(b"1-7", Some(&value), &Timeline::at(0)), None);
        assert_eq!(table.totals(), (0, 0));
    }
}
