//! The objects of tiered storage, which anybody with the bucket's keys can change.
//!
//! A manifest that decodes must round-trip, and can be searched and trimmed. Look-ups in an index
//! must stay inside the segment.

use std::{
    sync::{Arc, OnceLock},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use mainstem_log::{Chunk, SegmentHasher, SegmentIndex};
use mainstem_record::{
    LeaderEpoch, Offset, PartitionId, PartitionIndex, SegmentId, TimestampMs, TopicId,
};
use mainstem_tier::{
    Entry, Key, Kind, Manifest, Marker, PackCheck, PageSource, PageSummary, Part, TopicDescription,
};
use uuid::Uuid;

use super::Target;
use crate::Trace;

/// The index file and the batches of a sealed segment, from the log's own tests.
const INDEX: &[u8] = include_bytes!(
    "../../../../storage/log/tests/golden/partitions/00000000-0000-0000-0000-000000000abc/0/00000000000000000000-00000000-0000-0000-0000-0000000003e8.idx"
);
const BATCHES: &[u8] = include_bytes!(
    "../../../../storage/log/tests/golden/partitions/00000000-0000-0000-0000-000000000abc/0/00000000000000000000-00000000-0000-0000-0000-0000000003e8.log"
);

const fn target(
    name: &'static str,
    run: fn(&[u8], &mut Trace),
    seeds: fn() -> Vec<Vec<u8>>,
    repair: fn(&mut [u8]),
) -> Target {
    Target {
        name,
        run,
        seeds,
        repair,
        bytes_free: 256 << 10,
        bytes_factor: 64,
        short: 5_000,
    }
}

pub(super) const MANIFEST: Target = target("tier-manifest", manifest, manifests, repair);
pub(super) const PAGE: Target = target("tier-page", page, pages, repair);
pub(super) const PACK: Target = target("tier-pack", pack, packs, repair_header);
pub(super) const SEGMENT_INDEX: Target = target("tier-index", index, indexes, repair);
pub(super) const MARKER: Target = target("tier-marker", marker, markers, |_| {});

fn key(kind: Kind) -> Key {
    Key {
        partition: PartitionId {
            topic: TopicId(Uuid::from_u128(1)),
            index: PartitionIndex(0),
        },
        seq: 9,
        id: Uuid::from_u128(2),
        kind,
    }
}

fn entry(number: i64) -> Entry {
    let mut hasher = SegmentHasher::default();
    hasher.update(BATCHES);
    Entry {
        id: SegmentId(Uuid::from_u128(1000)),
        base: Offset(7 * number),
        end: Offset(7 * number + 7),
        epoch: LeaderEpoch(0),
        max_timestamp: TimestampMs(number % 3),
        newest_ms: number,
        pack: key(Kind::Pack),
        position: 0,
        bytes: BATCHES.len() as u64,
        digest: hasher.finish(),
        index: Part::of(INDEX),
        dictionary: Part::of(b""),
    }
}

fn entries() -> &'static [Entry] {
    static ENTRIES: OnceLock<Vec<Entry>> = OnceLock::new();
    ENTRIES.get_or_init(|| (0..3).map(entry).collect())
}

fn repair(object: &mut [u8]) {
    if let Some((body, crc)) = object.split_last_chunk_mut::<4>() {
        *crc = crc32c::crc32c(body).to_le_bytes();
    }
}

fn repaired(mut object: Vec<u8>) -> Vec<u8> {
    repair(&mut object);
    object
}

fn repair_header(pack: &mut [u8]) {
    let length = entries()[0].log_range().start as usize;
    repair(pack.get_mut(..length).unwrap_or_default());
}

/// The seeds' entries, whatever the summary says.
struct AnyPage;

impl PageSource for AnyPage {
    type Error = ();

    async fn page(&self, _: &PageSummary) -> Result<Arc<[Entry]>, ()> {
        Ok(entries().into())
    }
}

fn ready<T>(future: impl Future<Output = Result<T, ()>>) -> T {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Ok(value)) => value,
        Poll::Ready(Err(())) | Poll::Pending => panic!("pages are at hand"),
    }
}

fn manifests() -> Vec<Vec<u8>> {
    let topic = TopicDescription {
        name: "orders".to_owned(),
        configs: [("retention.ms".to_owned(), "-1".to_owned())].into(),
        ..TopicDescription::default()
    };
    let mut manifest = Manifest::new(key(Kind::Manifest).partition, topic);
    let empty = manifest.encode(key(Kind::Manifest)).to_vec();
    let appended = manifest.append(entries(), Offset(21), LeaderEpoch(1));
    appended.expect("they follow each other");
    let listed = manifest.encode(key(Kind::Manifest)).to_vec();
    // The same with one summary in place of the two counts and the entries.
    let lists = empty.len() - 12;
    let page_key = &listed[8..52];
    let numbers = |all: &[u64]| {
        all.iter()
            .flat_map(|it| it.to_le_bytes())
            .collect::<Vec<_>>()
    };
    let paged = [
        &listed[..lists],
        &1u32.to_le_bytes(),
        page_key,
        &numbers(&[500, 0, 0, 0, 21]),
        &3u32.to_le_bytes(),
        &numbers(&[900, 2, 2, 0]),
    ];
    let paged = repaired(paged.concat());
    let decoded = Manifest::decode(key(Kind::Manifest), &paged, None);
    assert_eq!(decoded.map(|it| it.pages().len()), Ok(1));
    vec![empty, listed, paged]
}

fn manifest(input: &[u8], trace: &mut Trace) {
    let mut manifest = match Manifest::decode(key(Kind::Manifest), input, None) {
        Ok(manifest) => manifest,
        Err(flaw) => return trace.note_kind("manifest", &flaw),
    };
    trace.note_size("pages", manifest.pages().len());
    trace.note_size("entries", manifest.entries().len());
    trace.note_size("bytes", manifest.bytes() as usize);
    let again = manifest.encode(key(Kind::Manifest));
    let again = Manifest::decode(key(Kind::Manifest), &again, None);
    assert_eq!(again.as_ref(), Ok(&manifest));
    for entry in manifest.entries() {
        assert!(entry.log_range().end <= entry.pack_range().end);
        assert!(ready(manifest.at(entry.base, &AnyPage)).is_some());
    }
    ready(manifest.highest(Offset(8), &AnyPage));
    ready(manifest.trim(Offset(8), &AnyPage));
    ready(manifest.truncate(Offset(14), &AnyPage));
    assert!(manifest.end() <= Offset(14));
}

fn pages() -> Vec<Vec<u8>> {
    let mut page = [&b"MSPG"[..], &1u32.to_le_bytes(), &3u32.to_le_bytes()].concat();
    for entry in entries() {
        let header = entry.header();
        page.extend_from_slice(&header[8..header.len() - 4]);
    }
    page.extend([0; 4]);
    vec![repaired(page)]
}

/// The summary has the input's digest, and leaves out the first entry.
fn page(input: &[u8], trace: &mut Trace) {
    let summary = PageSummary::of(key(Kind::Page), Part::of(input), &entries()[1..]);
    let summary = summary.expect("it has entries");
    match summary.decode(input) {
        Ok(page) => {
            assert!(page.is_sorted_by(|one, next| one.end <= next.base));
            assert_eq!(summary.covered(&page).len(), 2);
            trace.note_size("first", page[0].bytes as usize);
        }
        Err(flaw) => trace.note_kind("page", &flaw),
    }
}

fn packs() -> Vec<Vec<u8>> {
    vec![[&entries()[0].header()[..], BATCHES, INDEX].concat()]
}

fn pack(input: &[u8], trace: &mut Trace) {
    let entry = match Entry::from_header(key(Kind::Pack), 0, input) {
        Ok(entry) => entry,
        Err(flaw) => return trace.note_kind("header", &flaw),
    };
    let mut check = PackCheck::new(&[entry]);
    let checked = input.chunks(97).try_for_each(|piece| check.update(piece));
    let checked = checked.and_then(|()| check.finish());
    trace.note_kind("check", &checked);
    if checked.is_ok() {
        let range = entry.index_range();
        let index = entry.parse_index(&input[range.start as usize..range.end as usize]);
        trace.note_kind("index", &index.map(drop));
    }
}

fn indexes() -> Vec<Vec<u8>> {
    vec![INDEX.to_vec()]
}

fn index(input: &[u8], trace: &mut Trace) {
    let Some(index) = SegmentIndex::parse(input) else {
        return trace.note("no index");
    };
    let offsets = index.offsets();
    for offset in [offsets.start, offsets.start.plus(3), Offset(i64::MAX)] {
        let (position, base) = index.by_offset(offset);
        assert!(position <= index.bytes() && base <= offset);
        trace.note_size("position", position as usize);
    }
    assert!(index.by_timestamp(index.max_timestamp()).0 <= index.bytes());
    let mut chunk = Chunk::empty(offsets.end);
    chunk.batches.push(Bytes::from_static(BATCHES));
    index.add_aborted(&mut chunk, offsets.start);
    trace.note_size("aborted", chunk.aborted.len());
    trace.note_kind("chunk", &index.is_chunk(0, BATCHES));
}

fn markers() -> Vec<Vec<u8>> {
    let seeds = [
        r#"{"format":1,"cluster_id":"MkU3OEVBNTcwNTJENDM2Qg"}"#,
        r#"{"cluster_id":"a","format":1,"later":[{"b":null}]}"#,
        r#"{"format":2}"#,
    ];
    seeds.map(|seed| seed.as_bytes().to_vec()).into()
}

fn marker(input: &[u8], trace: &mut Trace) {
    match Marker::decode(input) {
        Ok(marker) => {
            assert!(marker.cluster_id.bytes().all(|it| it.is_ascii_graphic()));
            trace.note_size("id", marker.cluster_id.len());
        }
        Err(error) => trace.note_kind("marker", &error),
    }
}
