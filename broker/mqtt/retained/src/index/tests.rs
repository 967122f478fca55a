use std::collections::BTreeSet;

use mainstem_broker_mapping::topic;
use mainstem_record::PartitionIndex;
use proptest::prelude::*;
use uuid::Uuid;

use super::*;

const BYTES: usize = 10;
/// Levels that are prefixes of each other, with bytes that sort before and after the slash.
const LEVELS: &[&str] = &["", "a", "a-", "a0", "b", "$s", "é"];

/// An index, and the end of the log that it applies.
#[derive(Default)]
struct Applied {
    index: Index,
    end: i64,
}

fn place(kafka_topic: u128, offset: i64, timestamp: i64) -> Place {
    Place {
        is_certificate: false,
        partition: PartitionId {
            topic: TopicId(Uuid::from_u128(kafka_topic)),
            index: PartitionIndex(0),
        },
        offset: Offset(offset),
        timestamp: TimestampMs(timestamp),
    }
}

fn at(offset: i64) -> Place {
    place(1, offset, offset)
}

/// Generates the first levels of a topic or filter. Some have more levels than a section summarises.
fn stem() -> impl Strategy<Value = String> {
    prop_oneof![6 => Just(String::new()), 1 => Just("a/".repeat(14))]
}

fn any_topic() -> impl Strategy<Value = String> {
    let levels = prop::collection::vec(prop::sample::select(LEVELS), 1..5);
    (stem(), levels)
        .prop_map(|(stem, levels)| stem + &levels.join("/"))
        .prop_filter("a topic is not empty", |topic| !topic.is_empty())
}

fn any_filter() -> impl Strategy<Value = String> {
    let level = prop_oneof![Just("+"), prop::sample::select(LEVELS)];
    let levels = prop::collection::vec(level, 0..5);
    (stem(), levels, any::<bool>()).prop_map(|(stem, mut levels, has_hash)| {
        if has_hash || levels.is_empty() {
            levels.push("#");
        }
        stem + &levels.join("/")
    })
}

impl Applied {
    /// Returns all matches of `filter`, which a search must find within `examined` topics.
    fn one_step(&self, filter: &str, examined: usize) -> Vec<String> {
        let budget = Budget {
            topics: examined,
            messages: usize::MAX,
            bytes: usize::MAX,
        };
        let page = self.index.matching(filter, None, budget, |_, _| true);
        assert_eq!(page.next, None, "{filter}");
        let topics = page.found.into_iter();
        topics.map(|(topic, _)| topic.to_string()).collect()
    }

    /// Applies the records of an entry; returns whether the topic is left as compaction would leave it.
    fn write(&mut self, topic: &str, payload: &str, place: Place) -> bool {
        let entry = Entry {
            payload: payload.as_bytes(),
            ..Entry::deletion(place)
        };
        let is_in_order = self.index.apply(topic, &entry, Offset(self.end), BYTES);
        self.end += 1;
        if entry.is_deletion() {
            self.index.apply_tombstone(topic, Offset(self.end));
            self.end += 1;
        }
        is_in_order
    }

    fn place_of(&self, topic: &str) -> Option<Place> {
        self.index.get(topic).map(|slot| slot.place)
    }

    fn overtaken(&self) -> Vec<Place> {
        self.index.overtaken().map(|(_, place)| place).collect()
    }
}

proptest! {
    #[test]
    fn the_latest_place_wins_in_any_order(
        records in prop::collection::vec(("[ab]", "[xy]?"), 1..40)
            .prop_map(|records| (0..).zip(records).collect::<Vec<(i64, _)>>())
            .prop_shuffle(),
    ) {
        let mut applied = Applied::default();
        for (offset, (topic, payload)) in &records {
            applied.write(topic, payload, at(*offset));
        }
        for topic in ["a", "b"] {
            let own = || records.iter().filter(|(_, (other, _))| other == topic);
            let retained = |record: Option<&(i64, (String, String))>| {
                record.filter(|(_, (_, payload))| !payload.is_empty()).map(|(offset, _)| at(*offset))
            };
            let expected = retained(own().max());
            prop_assert_eq!(applied.place_of(topic), expected);
            let is_overtaken = applied.index.overtaken.contains_key(topic);
            prop_assert_eq!(is_overtaken, retained(own().next_back()) != expected);
        }
        prop_assert_eq!(applied.index.stored_bytes(), (applied.index.len() * BYTES) as u64);
    }

    /// Pages give each matching topic once, in order, whatever the budget and the history.
    #[test]
    fn pages_cover_exactly_what_matches(
        changes in prop::collection::vec((any_topic(), 0..6u8), 1..400),
        filters in prop::collection::vec((any_filter(), prop::option::of(any_topic())), 30),
        (examined, messages, bytes) in (1..40usize, 1..9usize, 1..90usize),
    ) {
        let mut applied = Applied::default();
        let mut topics = BTreeSet::new();
        for (offset, (topic, action)) in (0..).zip(changes) {
            // A removal takes the next existing topic, so that sections shrink.
            let existing: Option<String> = topics.range(topic.clone()..).next().cloned();
            match (action, existing) {
                (0, Some(existing)) => {
                    applied.write(&existing, "", at(offset));
                    topics.remove(&existing);
                }
                (1, Some(existing)) => {
                    applied.index.remove(&existing);
                    topics.remove(&existing);
                }
                _ => {
                    applied.write(&topic, "x", at(offset));
                    topics.insert(topic);
                }
            }
        }
        let budget = Budget { topics: examined, messages, bytes };
        for (filter, start) in filters {
            let mut found = Vec::new();
            let mut after = start.as_deref().map(Arc::<str>::from);
            loop {
                let page = applied.index.matching(&filter, after.as_deref(), budget, |_, _| true);
                prop_assert!(page.found.len() <= messages);
                found.extend(page.found.into_iter().map(|(topic, _)| topic.to_string()));
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
            let later = topics.iter().filter(|topic| start.as_ref() < Some(*topic));
            let expected = later.filter(|topic| topic::matches(&filter, topic)).cloned();
            prop_assert_eq!(found, expected.collect::<Vec<_>>(), "{}", filter);
        }
    }
}

#[test]
fn a_rewritten_entry_moves_and_is_no_longer_overtaken() {
    let mut applied = Applied::default();
    assert!(applied.write("a", "new", at(5)));
    assert!(!applied.write("a", "old", at(4)));
    assert_eq!(applied.overtaken(), [at(5)]);
    assert!(applied.write("a", "new", at(5)));
    assert_eq!(applied.overtaken(), []);
    assert_eq!(applied.index.get("a").expect("kept").location, Offset(2));
    assert_eq!(applied.index.passed(at(0).partition), Offset(6));
}

#[test]
fn a_removed_message_does_not_return() {
    let mut applied = Applied::default();
    applied.write("a", "x", at(5));
    assert!(applied.write("a", "", at(5).removal()));
    assert!(!applied.write("a", "x", at(5)));
    assert_eq!(applied.place_of("a"), None);
    assert_eq!(applied.index.kafka_topics().count(), 0);
}

#[test]
fn a_removal_takes_only_its_own_message() {
    let (deleted, reused) = (place(1, 9, 2000), place(2, 0, 1000));
    let mut applied = Applied::default();
    applied.write("a", "old", deleted);
    // The writer of the new topic removes the old message first, because its timestamp is higher.
    applied.write("a", "", deleted.removal());
    assert!(applied.write("a", "new", reused));
    // So does the sweep, at the same time.
    assert!(!applied.write("a", "", deleted.removal()));
    assert_eq!(applied.place_of("a"), Some(reused));
    assert_eq!(applied.overtaken(), [reused]);
    let topics: Vec<TopicId> = applied.index.kafka_topics().collect();
    assert_eq!(topics, [reused.partition.topic]);
}

#[test]
fn a_tombstone_that_compaction_has_left_deletes() {
    let mut applied = Applied::default();
    applied.write("a", "new", at(5));
    applied.write("a", "old", at(4));
    applied.index.apply_tombstone("a", Offset(7));
    assert_eq!((applied.place_of("a"), applied.overtaken()), (None, vec![]));
}

#[test]
fn a_slot_keeps_its_deadline_and_any_timestamp() {
    let mut index = Index::default();
    for timestamp in [-1, 0, i64::MAX] {
        let mut entry = Entry {
            payload: b"x",
            ..Entry::deletion(place(1, timestamp.saturating_add(1), timestamp))
        };
        entry.properties.expiry_s = Some(2);
        index.apply("a", &entry, Offset(i64::MAX), usize::MAX / 2);
        let slot = index.get("a").expect("retained");
        assert_eq!(slot.place, entry.place);
        assert_eq!(slot.deadline_ms, Some(timestamp.saturating_add(2000)));
    }
    assert!(index.has_expiring());
    index.remove("a");
    assert!(!index.has_expiring());
}

#[test]
fn a_plus_does_not_examine_every_child() {
    let mut applied = Applied::default();
    for device in 0..2000 {
        applied.write(&format!("state/{device}/v{device}"), "x", at(1));
    }
    for (filter, expected) in [
        ("state/+/v1234", vec!["state/1234/v1234"]),
        ("+/+/v7/#", vec!["state/7/v7"]),
        ("state/+/absent", vec![]),
        ("state/+", vec![]),
        ("state/1/#", vec!["state/1/v1"]),
    ] {
        assert_eq!(applied.one_step(filter, 20), expected, "{filter}");
    }
}

#[test]
fn a_plus_does_not_examine_the_subtrees_of_the_children() {
    let mut applied = Applied::default();
    for site in ["a", "b"] {
        applied.write(&format!("state/{site}/m/x"), "x", at(1));
        // Every section has the level `x` at the filter's depth.
        for device in 0..500 {
            applied.write(&format!("state/{site}/d{device}/x"), "x", at(1));
            applied.write(&format!("state/{site}/m/x/{device}"), "x", at(1));
            applied.write(&format!("state/{site}/z{device}/x"), "x", at(1));
        }
    }
    let found = applied.one_step("state/+/m/x", 20);
    assert_eq!(found, ["state/a/m/x", "state/b/m/x"]);
}

#[test]
fn certificates_take_nothing_from_the_limits_of_other_messages() {
    let mut applied = Applied::default();
    let place = Place {
        is_certificate: true,
        ..at(1)
    };
    applied.write(&"a".repeat(1000), "born", place);
    let (messages, bytes) = applied.index.usage_without(None);
    assert_eq!(messages, 0);
    assert!(bytes + 1000 <= applied.index.memory_bytes());
}
