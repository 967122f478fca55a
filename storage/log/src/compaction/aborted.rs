//! The aborted transactions in the offsets that a compaction cleans.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use mainstem_record::{BatchHeader, Offset, ProducerId};

use super::{CompactError, run};
use crate::{
    error::ReadError,
    partition::{Tools, shared::SharedPartition},
    producer_state::{aborted::AbortedTransaction, transactions::is_transactional_data},
};

/// A compaction takes no further segment once this many aborted transactions are collected.
const ABORTED_MAX: usize = 1 << 20;

/// The first offset of each aborted transaction, keyed by producer id and marker offset.
#[derive(Default)]
pub(super) struct Aborted(BTreeMap<(ProducerId, Offset), Offset>);

impl Aborted {
    /// Collects the aborted transactions that overlap a range of stable offsets in local sealed
    /// segments. Also returns the offset up to which the collection is complete.
    pub(super) async fn collect(
        shared: &Arc<SharedPartition>,
        tools: &Tools,
        Range { start, mut end }: Range<Offset>,
    ) -> Result<(Self, Offset), CompactError> {
        let mut all = Self::default();
        {
            let state = shared.dedupe.lock();
            all.extend(state.transactions.spanning.overlapping(start, end));
        }

        let segments = shared.chain.read().clone();
        for segment in segments {
            if segment.end().is_some_and(|end| end <= start) {
                continue;
            }
            if segment.base >= end || all.0.len() >= ABORTED_MAX || !segment.held {
                end = end.min(segment.base.max(start));
                break;
            }

            let files = tools.files.clone();
            let listed = run(shared, tools, move || {
                let listed = segment.aborted(&files, start..end);
                listed.map_err(|error| match error {
                    ReadError::Io(kind) => CompactError::Io(kind),
                    other => CompactError::Damaged {
                        segment: segment.id,
                        position: 0,
                        reason: other.to_string(),
                    },
                })
            });
            all.extend(listed.await?);
        }

        Ok((all, end))
    }

    fn extend(&mut self, more: impl IntoIterator<Item = AbortedTransaction>) {
        for aborted in more {
            let entry = self.0.entry((aborted.producer_id, aborted.last_offset));
            let first = entry.or_insert(aborted.first_offset);
            *first = aborted.first_offset.min(*first);
        }
    }

    /// Returns true if the batch holds records of an aborted transaction.
    pub(super) fn has(&self, header: &BatchHeader) -> bool {
        if !is_transactional_data(header) {
            return false;
        }
        let id = header.producer_id;
        let offset = header.base_offset;
        let next = self.0.range((id, offset)..).next();
        next.is_some_and(|((producer, _), first)| *producer == id && *first <= offset)
    }
}
