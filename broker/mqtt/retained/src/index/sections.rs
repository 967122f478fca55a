//! Summaries of the levels that occur in each section of the sorted topics.
//!
//! The order of the topics is no help for the levels after a `+`: any child of `state` may have a
//! match for `state/+/x`. So the topics are divided into sections of up to [`TOPICS_MAX`]
//! neighbours, and each section has a Bloom filter of the levels of its topics. A search skips the
//! sections that lack a level of the MQTT filter.
//!
//! A Bloom filter cannot forget a level. A section is therefore rebuilt from its topics when the
//! section is full or nearly empty, which also splits and merges sections.

use std::{collections::BTreeMap, ops::Bound};

use mainstem_record::murmur2;

use crate::packed::{PackedMap, up_to};

/// The number of topics above which a section is rebuilt. The sizes are small in tests, so that a
/// few topics make many sections.
const TOPICS_MAX: usize = if cfg!(test) { 8 } else { 1024 };
/// The number of topics below which a section is merged into the previous section.
const TOPICS_MIN: usize = if cfg!(test) { 2 } else { 64 };
/// The number of distinct terms above which a section is rebuilt. A full Bloom filter has 16 bits
/// for each term, and one false positive in 400.
const TERMS_MAX: usize = if cfg!(test) { 24 } else { 2048 };
/// The number of leading levels of a topic that are summarised.
const LEVELS_MAX: usize = 16;
/// The binary logarithm of the number of bits in a Bloom filter.
const BITS_LOG: u32 = 15;
const WORDS: usize = (1 << BITS_LOG) / 64;
/// The number of bits that a term sets.
const PROBES: usize = 4;
/// The odd factor of Fibonacci hashing.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
/// The level that marks the end of a topic. No real level contains a slash.
const END: &[u8] = b"/";

/// A level and its depth, as positions in a Bloom filter.
#[derive(Debug, Clone, Copy)]
pub(super) struct Term([usize; PROBES]);

/// The summary of a run of neighbouring topics.
#[derive(Debug)]
struct Section {
    bits: Box<[u64; WORDS]>,
    /// The number of distinct terms in `bits`, including the terms of removed topics.
    terms: usize,
    topics: usize,
}

/// The sections of all topics of the index.
#[derive(Debug)]
pub(super) struct Sections {
    /// The sections, each under its inclusive lower bound. The first bound is always empty.
    by_start: BTreeMap<Box<[u8]>, Section>,
}

/// The range of topics that a section covers.
pub(super) struct SectionRange<'a> {
    pub(super) start: &'a [u8],
    /// The exclusive end. `None` for the last section.
    pub(super) end: Option<&'a [u8]>,
}

/// Returns the summarised levels of a topic or a filter, with their depths.
fn levels(name: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let levels = name.split(|byte| *byte == b'/').chain([END]);
    (0..).zip(levels).take(LEVELS_MAX)
}

// === impl Term ===

impl Term {
    fn new(depth: u64, level: &[u8]) -> Self {
        let mut hash = (depth << 32) | u64::from(murmur2(level).cast_unsigned());
        Self(std::array::from_fn(|_| {
            hash = hash.wrapping_mul(MULTIPLIER);
            (hash >> (u64::BITS - BITS_LOG)) as usize
        }))
    }

    /// Returns the terms after the first `+` of `filter`. Every matching topic has these terms.
    pub(super) fn required_by(filter: &str) -> Vec<Self> {
        levels(filter.as_bytes())
            .take_while(|(_, level)| *level != b"#")
            .skip_while(|(_, level)| *level != b"+")
            .filter(|(_, level)| *level != b"+")
            .map(|(depth, level)| Self::new(depth, level))
            .collect()
    }
}

// === impl Section ===

impl Section {
    fn of(topics: &[&[u8]]) -> Self {
        let mut section = Self {
            bits: Box::new([0; WORDS]),
            terms: 0,
            topics: 0,
        };
        for topic in topics {
            section.add(topic);
        }
        section
    }

    fn add(&mut self, topic: &[u8]) {
        self.topics += 1;
        for (depth, level) in levels(topic) {
            let term = Term::new(depth, level);
            if !self.may_have(&term) {
                self.terms += 1;
                for bit in term.0 {
                    self.bits[bit / 64] |= 1 << (bit % 64);
                }
            }
        }
    }

    fn may_have(&self, term: &Term) -> bool {
        let is_set = |bit: &usize| self.bits[bit / 64] & (1 << (bit % 64)) != 0;
        term.0.iter().all(is_set)
    }
}

// === impl Sections ===

impl Default for Sections {
    fn default() -> Self {
        let by_start = BTreeMap::from([(Box::default(), Section::of(&[]))]);
        Self { by_start }
    }
}

impl Sections {
    /// Records a topic that has just been added to `all`.
    pub(super) fn add(&mut self, topic: &[u8], all: &PackedMap) {
        let section = self.section_mut(topic);
        section.add(topic);
        if section.topics > TOPICS_MAX || section.terms > TERMS_MAX {
            self.rebuild(topic, all);
        }
    }

    /// Records a topic that has just been removed from `all`.
    pub(super) fn remove(&mut self, topic: &[u8], all: &PackedMap) {
        let section = self.section_mut(topic);
        section.topics -= 1;
        if section.topics >= TOPICS_MIN {
            return;
        }
        let start = self.start_of(topic).to_vec();
        if !start.is_empty() {
            self.by_start.remove(start.as_slice());
            self.rebuild(topic, all);
        }
    }

    /// Returns the first section that may have all `terms`, from the section of `from` on. Only the
    /// sections that can hold topics with `prefix` count, and `from` must not sort before `prefix`.
    pub(super) fn first_with(
        &self,
        terms: &[Term],
        from: &[u8],
        prefix: &[u8],
    ) -> Option<SectionRange<'_>> {
        let mut sections = self.starting_at(self.start_of(from));
        let (start, _) = sections
            .by_ref()
            .take_while(|(start, _)| *start <= prefix || start.starts_with(prefix))
            .find(|(_, section)| terms.iter().all(|term| section.may_have(term)))?;
        let end = sections.next().map(|(end, _)| end);
        Some(SectionRange { start, end })
    }

    /// Replaces the section of `topic` with sections that have room to grow.
    fn rebuild(&mut self, topic: &[u8], all: &PackedMap) {
        let start = self.start_of(topic);
        let end = self.starting_at(start).nth(1).map(|(end, _)| end);
        let topics: Vec<&[u8]> = all
            .iter_from(start)
            .map(|(topic, _)| topic)
            .take_while(|topic| end.is_none_or(|end| *topic < end))
            .collect();
        self.build(start.into(), &topics);
    }

    /// Halves `topics` until each part fills at most three quarters of a section.
    fn build(&mut self, start: Box<[u8]>, topics: &[&[u8]]) {
        if topics.len() <= TOPICS_MAX / 4 * 3 {
            let section = Section::of(topics);
            if section.terms <= TERMS_MAX / 4 * 3 {
                self.by_start.insert(start, section);
                return;
            }
        }
        // A single topic always fits, so neither half is empty.
        const _: () = assert!(LEVELS_MAX <= TERMS_MAX / 4 * 3);
        let (lower, upper) = topics.split_at(topics.len() / 2);
        self.build(start, lower);
        self.build(upper[0].into(), upper);
    }

    fn start_of(&self, topic: &[u8]) -> &[u8] {
        let found = self.by_start.range::<[u8], _>(up_to(topic)).next_back();
        found.map_or(&[], |(start, _)| start)
    }

    fn section_mut(&mut self, topic: &[u8]) -> &mut Section {
        match self.by_start.range_mut::<[u8], _>(up_to(topic)).next_back() {
            Some((_, section)) => section,
            None => unreachable!("the first section starts at the empty topic"),
        }
    }

    fn starting_at(&self, start: &[u8]) -> impl Iterator<Item = (&[u8], &Section)> + use<'_> {
        let range = (Bound::Included(start), Bound::Unbounded);
        let sections = self.by_start.range::<[u8], _>(range);
        sections.map(|(start, section)| (&**start, section))
    }
}
