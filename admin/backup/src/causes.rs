//! Finds the commits that a backup must include because an included commit depends on them. The
//! module does no I/O.
//!
//! A commit depends on three kinds of commit: commits whose records lie below the group offsets
//! that it commits, commits whose group offsets it replaces, and earlier commits of the same
//! transactional id. Each dependency was decided before the dependent commit, so the next window of
//! the cut contains all dependencies.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_broker_core::coordinator::{BatchKind, ReplayRecord};
use mainstem_broker_groups::{CommitSpans, groups::committed_offset};
use mainstem_record::{Offset, PartitionId, PartitionIndex, ProducerId, TopicId};

use super::cut::PartitionCut;

/// Finds the committed transactions that a backup must add, because an included transaction
/// consumed their records or follows them. The dependencies come from the transactional offset
/// commits in `__consumer_offsets`.
#[derive(Default)]
pub(super) struct Causes {
    open: BTreeMap<(PartitionId, ProducerId), Vec<Sent>>,
    /// The records that each finished transaction wrote to `__consumer_offsets`, by partition and
    /// first offset.
    ended: BTreeMap<(PartitionId, Offset), Vec<Sent>>,
    /// The committed transactions that the backup does not include so far, each with the
    /// transactional id.
    left_out: Vec<(String, CommitSpans)>,
}

/// A record of a transaction in `__consumer_offsets`.
struct Sent {
    at: Offset,
    key: Vec<u8>,
    /// The topic, partition and offset up to which the group has read. `None` unless the record
    /// commits an offset.
    read: Option<(String, PartitionIndex, Offset)>,
}

/// Extends a backup's end in each partition to include one committed transaction, whose offsets are
/// `spans`.
pub(super) fn hold(cuts: &mut BTreeMap<PartitionId, PartitionCut>, spans: CommitSpans) {
    for (id, span) in spans {
        let cut = cuts.entry(id).or_insert(PartitionCut::EMPTY);
        cut.late.insert(span.start, span.end);
    }
}

impl Causes {
    /// Tracks the next record of a partition of `__consumer_offsets`, collecting the offset commits
    /// of each transaction.
    pub(super) fn apply(&mut self, id: PartitionId, record: &ReplayRecord<'_>) {
        match record.batch {
            BatchKind::Plain => {}
            BatchKind::Transactional(producer) => {
                self.open.entry((id, producer)).or_default().push(Sent {
                    at: record.offset,
                    key: record.key.to_vec(),
                    read: committed_offset(record.key, record.value),
                });
            }
            BatchKind::Marker(producer, _) => {
                let sent = self.open.remove(&(id, producer)).unwrap_or_default();
                if let Some(first) = sent.first().map(|entry| entry.at) {
                    self.ended.insert((id, first), sent);
                }
            }
        }
    }

    /// Forgets the finished transactions of `__consumer_offsets`, which the backup includes anyway
    /// because they lie below its end.
    pub(super) fn forget_ended(&mut self) {
        self.ended.clear();
    }

    /// Takes the transactions that committed in one more observation `window`, and extends the
    /// backup's ends `cuts` by each committed transaction on which an included one directly
    /// depends. Returns whether any transaction was added.
    pub(super) fn add(
        &mut self,
        window: Vec<(String, CommitSpans)>,
        cuts: &mut BTreeMap<PartitionId, PartitionCut>,
        topic_id: impl Fn(&str) -> Option<TopicId>,
    ) -> bool {
        self.left_out.extend(window);

        let mut read: BTreeMap<PartitionId, Offset> = BTreeMap::new();
        let mut newest: BTreeMap<&[u8], Offset> = BTreeMap::new();
        for ((id, first), sent) in &self.ended {
            if cuts.get(id).is_none_or(|cut| !cut.late.contains_key(first)) {
                continue;
            }
            for record in sent {
                let at = newest.entry(record.key.as_slice()).or_insert(record.at);
                *at = record.at.max(*at);
                if let Some((name, index, offset)) = &record.read
                    && let Some(topic) = topic_id(name)
                {
                    let input = PartitionId {
                        topic,
                        index: *index,
                    };
                    let end = read.entry(input).or_insert(*offset);
                    *end = (*offset).max(*end);
                }
            }
        }

        let is_replaced = |earlier: &Sent| {
            newest
                .get(earlier.key.as_slice())
                .is_some_and(|at| earlier.at < *at)
        };
        let mut producers = BTreeSet::new();
        // The newest commits come first, so that an included commit pulls in the earlier commits of
        // the same transactional id.
        for (producer, spans) in std::mem::take(&mut self.left_out).into_iter().rev() {
            let is_cause = spans.iter().any(|(id, span)| {
                let sent = self.ended.get(&(*id, span.start));
                read.get(id).is_some_and(|end| span.start < *end)
                    || sent.is_some_and(|sent| sent.iter().any(is_replaced))
            });
            if is_cause || producers.contains(&producer) {
                producers.insert(producer);
                hold(cuts, spans);
            } else {
                self.left_out.push((producer, spans));
            }
        }
        self.left_out.reverse();

        !producers.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn commit_brings_what_it_has_read_and_nothing_later() {
        let partition = |topic| PartitionId {
            topic: TopicId(Uuid::from_u128(topic)),
            index: PartitionIndex(0),
        };
        let (offsets, input, other) = (partition(1), partition(2), partition(3));
        let spans = |id, first: i64| vec![(id, Offset(first)..Offset(first + 1))];
        let (mut causes, mut cuts) = (Causes::default(), BTreeMap::new());
        let sent = Sent {
            at: Offset(7),
            key: Vec::new(),
            read: Some(("input".to_owned(), input.index, Offset(11))),
        };
        causes.ended.insert((offsets, sent.at), vec![sent]);
        hold(&mut cuts, spans(offsets, 7));
        let window = [(other, 4), (input, 10), (input, 12)];
        let window = window.map(|(id, first)| ("upstream".to_owned(), spans(id, first)));
        assert!(causes.add(window.into(), &mut cuts, |_| Some(input.topic)));
        assert!(!causes.add(Vec::new(), &mut cuts, |_| Some(input.topic)));
        let ends = [other, input].map(|id| cuts.get(&id).map(PartitionCut::end));
        assert_eq!(ends, [Some(Offset(5)), Some(Offset(11))]);
    }
}
