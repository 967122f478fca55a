use std::ops::Range;

use mainstem_record::{
    BatchBuilder, BatchHeader, BatchOptions, LeaderEpoch, Offset, RecordView, TimestampMs, stamp,
};
use proptest::prelude::*;

use super::{
    builder::RunBuilder,
    dictionary::{DictionaryWriter, Directory},
    filters::{LABEL_BYTES_MAX, LabelFilters},
    search::Search,
    table::Run,
};
use crate::segment::labels::Indexer;

struct ByKey;

impl Indexer for ByKey {
    fn labels(&mut self, _: &BatchHeader, record: &RecordView<'_>, add: &mut dyn FnMut(&[u8])) {
        add(record.key.unwrap_or_default());
    }

    fn fingerprint(&self, _: Range<Offset>) -> u64 {
        7
    }
}

fn batch_of(base: i64, labels: &[String]) -> (BatchHeader, Vec<u8>) {
    let mut batch = BatchBuilder::new(BatchOptions::default());
    for label in labels {
        let none: [(&[u8], Option<&[u8]>); 0] = [];
        batch.push_record(0, TimestampMs(1), Some(label.as_bytes()), None, none);
    }
    let mut batch = batch.finish().unwrap();
    stamp(&mut batch, Offset(base), LeaderEpoch(0));
    (BatchHeader::parse(&batch).unwrap(), batch.to_vec())
}

fn run_of(base: i64, labels: &[String]) -> Run {
    let (header, batch) = batch_of(base, labels);
    let mut builder = RunBuilder::new(Offset(base)..Offset(i64::MAX), usize::MAX);
    assert!(builder.add(&mut ByKey, &header, &batch));
    builder.finish(&ByKey)
}

fn encoded(run: &Run) -> Vec<u8> {
    let mut writer = DictionaryWriter::default();
    writer.push(run);
    writer.finish()
}

/// The postings that a search of the encoded run finds, and its steps.
fn search(run: &Run, filter: &str) -> (Vec<u32>, usize) {
    let bytes = encoded(run);
    let directory = Directory::list(&bytes, |_, _| {}).unwrap();
    let stored = &directory.runs[0];
    let filters = LabelFilters::new([filter]);
    let mut search = Search::new(filters.patterns(), &stored.coverage, 0, usize::MAX);
    while let Some(target) = search.target() {
        let (block, following) = stored.block_for(target).unwrap();
        let table = block.decode(&bytes[block.range.start as usize..block.range.end as usize]);
        search.advance(&table.unwrap(), following);
    }
    search.found.sort_unstable();
    search.found.dedup();
    (search.found, search.steps)
}

fn matches(filter: &str, label: &str) -> bool {
    let mut levels = label.split('/');
    for wanted in filter.split('/') {
        if wanted == "#" {
            return true;
        }
        if !(levels.next()).is_some_and(|level| wanted == "+" || wanted == level) {
            return false;
        }
    }
    levels.next().is_none()
}

/// Levels with bytes on both sides of `/`, and long ones that take a label beyond its limit.
fn level() -> impl Strategy<Value = String> {
    prop_oneof![
        8 => "[!0a]{0,2}",
        1 => "[!a]?".prop_map(|end| "a".repeat(LABEL_BYTES_MAX / 2 - 1) + &end),
    ]
}

fn label() -> impl Strategy<Value = String> {
    prop::collection::vec(level(), 1..5).prop_map(|levels| levels.join("/"))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn search_finds_the_labels_that_a_filter_matches(
        labels in prop::collection::vec(label(), 2..600),
        model in any::<prop::sample::Index>(),
        wildcards in any::<[bool; 4]>(),
        cut in prop::option::of(1usize..5),
    ) {
        let levels = model.get(&labels).split('/').zip(wildcards);
        let mut levels: Vec<_> = levels.map(|(level, any)| if any { "+" } else { level }).collect();
        if let Some(cut) = cut {
            levels.truncate(cut);
            levels.push("#");
        }
        let filter = levels.join("/");
        let half = labels.len() / 2;
        let run = run_of(0, &labels[..half]).merge(&run_of(half as i64, &labels[half..]), 7);
        prop_assert_eq!(&run.table, &run_of(0, &labels).table);
        let (found, _) = search(&run, &filter);
        for (posting, label) in (0..).zip(&labels) {
            let is_found = found.binary_search(&posting).is_ok();
            let is_cut = label.len() >= LABEL_BYTES_MAX;
            prop_assert!(is_found == matches(&filter, label) || (is_found && is_cut), "{label}");
        }
    }

    #[test]
    fn corrupt_dictionary_is_rejected(
        labels in prop::collection::vec(label(), 1..50),
        at in any::<prop::sample::Index>(),
        flip in 1u8..,
    ) {
        let mut bytes = encoded(&run_of(0, &labels));
        let body = bytes.len() - 4;
        bytes[at.index(body)] ^= flip;
        let crc = crc32c::crc32c(&bytes[..body]);
        bytes[body..].copy_from_slice(&crc.to_le_bytes());
        prop_assert!(Directory::list(&bytes, |_, _| ()).is_none());
    }
}

#[test]
fn search_visits_each_value_of_a_wildcard_and_not_each_device() {
    let labels = (0..20_000).map(|device| format!("site/{}/{device}/cmd", device % 10));
    let run = run_of(0, &labels.collect::<Vec<_>>());
    for (filter, steps_max) in [
        ("site/7/4707/cmd", 2),
        ("site/7/4707/#", 6),
        ("+/7/4707/+", 8),
        ("site/+/4707/cmd", 60),
    ] {
        let (found, steps) = search(&run, filter);
        assert_eq!(found, [4707], "{filter}");
        assert!(steps <= steps_max, "{filter}: {steps}");
    }
}

#[test]
fn builder_ends_its_run_inside_a_batch_when_it_is_full() {
    let labels = (0..40_000).map(|number| format!("{number:0>300}").chars().rev().collect());
    let (header, batch) = batch_of(0, &labels.collect::<Vec<String>>());
    let mut first = RunBuilder::new(Offset(0)..Offset(40_000), usize::MAX);
    assert!(!first.add(&mut ByKey, &header, &batch));
    let mut second = RunBuilder::new(first.next()..Offset(40_000), usize::MAX);
    assert!(second.add(&mut ByKey, &header, &batch));
    let run = first.finish(&ByKey).merge(&second.finish(&ByKey), 7);
    assert_eq!((run.coverage.records, run.table.len()), (40_000, 40_000));
}

#[test]
fn too_many_filters_match_everything() {
    let filters: Vec<String> = (0..100_000).map(|number| format!("cmd/{number}")).collect();
    let first = |count: usize| LabelFilters::new(filters[..count].iter().map(String::as_str));
    assert!(first(0).is_empty());
    assert!(first(1000).filters().is_some());
    assert!(first(100_000).filters().is_none());
}

#[test]
fn dictionary_has_the_documented_bytes() {
    let run = run_of(5, &["a/b", "a/c", "a/b"].map(str::to_owned));
    let block = [&[0, 3][..], b"a/b", &[2, 0, 2], &[2, 1], b"c", &[1, 1]].concat();
    let mut expected = [
        &b"MSLD"[..],
        &51_u32.to_le_bytes(),
        &5_i64.to_le_bytes(),
        &8_i64.to_le_bytes(),
        &3_u32.to_le_bytes(),
        &7_u64.to_le_bytes(),
        &[0, 1, 3],
        b"a/b",
        &[13],
        &crc32c::crc32c(&block).to_le_bytes(),
    ]
    .concat();
    expected.extend(crc32c::crc32c(&expected).to_le_bytes());
    expected.extend(block);
    expected.extend(crc32c::crc32c(&expected).to_le_bytes());
    assert_eq!(encoded(&run), expected);
}
