//! Imports a sealed segment from outside the cluster.

use bytes::Bytes;
use mainstem_record::SegmentId;
use twox_hash::XxHash3_128;

use super::Partition;
use crate::{
    error::PartitionError,
    integrity::digest::{CHUNK_BYTES, digest_of_chunks},
    log::expiry_ms,
    producer_state::ProducerState,
    segment::{
        index::Index,
        index_file::{self, Header, Labelled},
    },
};

impl Partition {
    /// Stores `batches` as sealed segment `id`, which is not held here, with an empty producer
    /// state. The batches must be non-transactional. `digest` comes from the metadata.
    ///
    /// # Errors
    /// As [`Partition::begin_copy`] and [`Partition::add_copy`].
    pub async fn import(
        &self,
        id: SegmentId,
        digest: Option<u128>,
        batches: Bytes,
    ) -> Result<(), PartitionError> {
        let tools = &self.inner.tools;
        let rejected = PartitionError::CannotCopy(id);
        let spec = self.inner.shared.segment(id).ok_or(rejected)?.spec();

        let hashed = batches.clone();
        let hash = move || -> Vec<u128> {
            hashed
                .chunks(CHUNK_BYTES as usize)
                .map(XxHash3_128::oneshot)
                .collect()
        };
        let chunks = tools
            .env
            .blocking("log-copy", hash)
            .await
            .ok_or(PartitionError::Closed)?;

        // The copy builds the index, and finds the timestamps.
        let index = Index::new(spec.base, tools.options.index_interval_bytes);
        let (min_timestamp, max_timestamp) = index.time_range();
        let header = Header {
            labelled: Labelled::NotYet,
            segment: id,
            base: spec.base,
            end: spec.end.ok_or(rejected)?,
            epoch: spec.epoch,
            compacted_from: spec.compacted_from,
            bytes: batches.len() as u64,
            min_timestamp,
            max_timestamp,
            created_wall_ms: tools.env.wall_ms(),
            digest: digest_of_chunks(&chunks),
        };
        let state = ProducerState::new(expiry_ms(&tools.options));
        let facts = index_file::encode(&header, &chunks, &index, &state);

        let mut copy = self.begin_urgent_copy(id, digest, facts.into()).await?;
        for number in 0..chunks.len() as u32 {
            let start = number as usize * CHUNK_BYTES as usize;
            let end = start + copy.chunk_bytes(number) as usize;
            copy.put(number, batches.slice(start..end)).await?;
        }
        self.add_copy(copy).await
    }
}
