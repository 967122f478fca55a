//! Reads only the batches with certain labels, using the dictionary of a sealed segment, either
//! local or in the store. This module uses only dictionaries of the first format.
//! [`super::selecting`] serves every segment.

use mainstem_env::BoxFuture;
use mainstem_log::{Chunk, Read, ReadError};
use mainstem_record::{BatchHeader, Offset};

use super::{
    Reader,
    remote_read::{is_missing_locally, not_held_if_unanswered},
};
use crate::{Isolation, tier::stored::segment_at};

/// The result of a dictionary look-up: the records that must be read from an offset on.
#[derive(Debug)]
pub enum Lookup {
    /// Only these batches must be read, up to the end of the segment.
    Hits(Hits),
    /// All records up to this offset must be read, because there is no dictionary, or too many
    /// batches match.
    All(Offset),
}

/// The matching batches of one sealed segment.
#[derive(Debug)]
pub enum Hits {
    Local(mainstem_log::Hits),
    Stored(mainstem_tier::Hits),
}

// === impl Lookup ===

impl Lookup {
    /// Returns the end offset of the range that the look-up covers.
    pub fn end(&self) -> Offset {
        match self {
            Self::Hits(Hits::Local(hits)) => hits.end(),
            Self::Hits(Hits::Stored(hits)) => hits.end(),
            Self::All(end) => *end,
        }
    }
}

// === impl Reader ===

impl Reader {
    /// Looks up which records from `from` on have labels that `matches` accepts.
    pub async fn matching(
        &self,
        from: Offset,
        matches: impl FnMut(&[u8]) -> bool + Send + 'static,
    ) -> Result<Lookup, ReadError> {
        if self.routing.tiering.tier().is_some() && self.routing.tiering.needs_store(self.id, from)
        {
            let stored = Box::pin(self.routing.tiering.matching_stored(self.id, from, matches));
            return Ok(match stored.await.map_err(not_held_if_unanswered)? {
                mainstem_tier::Lookup::Hits(hits) => Lookup::Hits(Hits::Stored(hits)),
                mainstem_tier::Lookup::All(end) => Lookup::All(end),
            });
        }
        let Some(partition) = self.local() else {
            return Ok(Lookup::All(self.undivided_end(from)));
        };
        match partition.matching(from, matches).await {
            Ok(mainstem_log::Lookup::Hits(hits)) => Ok(Lookup::Hits(Hits::Local(hits))),
            Ok(mainstem_log::Lookup::All(end)) => Ok(Lookup::All(end)),
            // The segment is read from another node, without a dictionary.
            Err(ReadError::NotHeld { end: Some(end), .. }) => Ok(Lookup::All(end)),
            Err(error) => Err(error),
        }
    }

    /// Returns the offset up to which no dictionary can be used without a local replica. The range
    /// ends with the segment at `from`, because a later tiered segment may leave the chain before
    /// the reader gets there.
    fn undivided_end(&self, from: Offset) -> Offset {
        let image = self.routing.node.image();
        let record = image
            .partition(self.id)
            .filter(|record| record.tier.is_some());
        let sealed_end = record.and_then(|record| segment_at(record, from)?.end);
        sealed_end.unwrap_or_else(|| self.ends().committed_end.max(from.next()))
    }

    /// Like [`Reader::read_isolated`], but reads only the batches of `hits`, which
    /// [`Reader::matching`] has found.
    pub fn read_hits_isolated<'a>(
        &'a self,
        hits: &'a Hits,
        (from, bytes_max): (Offset, usize),
        isolation: Isolation,
    ) -> BoxFuture<'a, Result<Chunk, ReadError>> {
        Box::pin(async move {
            let hits = match hits {
                Hits::Local(hits) => {
                    return self.read_local_hits(hits, from, bytes_max, isolation).await;
                }
                Hits::Stored(hits) => hits,
            };
            let stored = Box::pin(
                self.routing
                    .tiering
                    .read_stored_hits(self.id, hits, from, bytes_max),
            );
            match stored.await {
                Ok(Some(chunk)) => Ok(isolation.restrict(chunk)),
                Err(error) if self.routing.tiering.needs_store(self.id, from) => {
                    Err(not_held_if_unanswered(error))
                }
                // A broker has the segment again, or the segment's pack was replaced or is corrupt.
                Ok(None) | Err(_) => {
                    let read = Read {
                        from,
                        bytes_max,
                        at_least_one_batch: true,
                        end: isolation.end_of(&self.ends()),
                    };
                    self.read_isolated(read, isolation).await
                }
            }
        })
    }

    /// Like [`Reader::read_hits`], at an isolation level.
    async fn read_local_hits(
        &self,
        hits: &mainstem_log::Hits,
        from: Offset,
        bytes_max: usize,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        let chunk = self.read_hits(hits, from, bytes_max).await?;
        let end = self.ends().stable_end;
        let is_decided = || chunk.next <= end && !chunk.is_transactional();
        if isolation == Isolation::ReadUncommitted || is_decided() {
            return Ok(chunk);
        }

        // The read is repeated from the first hit on, to get the aborted transactions.
        let first = chunk
            .batches
            .first()
            .and_then(|run| BatchHeader::parse(run).ok())
            .map_or(chunk.next, |header| header.base_offset);
        if first.max(from) >= end {
            return Ok(Chunk::empty(end.max(from)));
        }

        let read = Read {
            from: first.max(from),
            bytes_max,
            at_least_one_batch: true,
            end,
        };
        self.read_isolated(read, isolation).await
    }

    /// Like [`Reader::read`], but reads only the batches of `hits`, which [`Reader::matching`] has
    /// found in the dictionary of a sealed segment.
    async fn read_hits(
        &self,
        hits: &mainstem_log::Hits,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Chunk, ReadError> {
        if let Some(here) = self.local() {
            match here.read_hits(hits, from, bytes_max).await {
                Err(error) if is_missing_locally(&error) => {}
                read => return read,
            }
        }
        // The segment's file has been lost or deleted meanwhile.
        self.read(Read {
            from,
            bytes_max,
            at_least_one_batch: true,
            end: self.ends().committed_end,
        })
        .await
    }
}
