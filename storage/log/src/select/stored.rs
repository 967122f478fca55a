//! Reads the directories and the blocks of seekable dictionaries through the node's caches.

use std::sync::Arc;

use mainstem_record::Offset;

use super::{
    LIGHT_BYTES, Selector,
    cache::Scope,
    dictionary::{Block, Directory, PREFIX_BYTES, StoredRun},
    flights::Load,
    source::SegmentView,
    table::Table,
};
use crate::error::ReadError;

impl Selector {
    /// Returns the directory of the dictionary in `scope`, or an empty directory if the dictionary
    /// is unusable.
    pub(super) async fn directory(
        &self,
        view: &SegmentView,
        scope: Scope,
    ) -> Result<Arc<Directory>, ReadError> {
        if let Some(directory) = self.directories.get(scope, 0) {
            return Ok(directory);
        }
        let _flight = self.flights.enter(&self.env, scope, Load::Directory).await;
        if let Some(directory) = self.directories.get(scope, 0) {
            return Ok(directory);
        }

        let prefix = view.read_dictionary(0..PREFIX_BYTES as u64).await?;
        let mut directory = None;
        if let Some(bytes) = prefix.and_then(|prefix| Directory::head_bytes(&prefix))
            && let Some(head) = view.read_dictionary(0..bytes).await?
        {
            let is_light = head.len() <= LIGHT_BYTES;
            directory = self
                .work(is_light, move || Directory::decode(&head))
                .await?;
        }
        let Some(directory) = directory.map(Arc::new) else {
            return Ok(self.reject(view, scope, "corrupt directory"));
        };

        self.directories
            .insert(scope, 0..1, directory.clone(), directory.size_bytes());
        Ok(directory)
    }

    /// The run of a dictionary that covers `from`, unless its labels are outdated.
    pub(super) fn stored_run<'d>(
        &self,
        view: &SegmentView,
        scope: Scope,
        directory: &'d Directory,
        from: Offset,
    ) -> Option<&'d StoredRun> {
        let run = directory.run_at(from)?;
        if self.is_current(view, &run.coverage.offsets, run.coverage.fingerprint) {
            return Some(run);
        }
        view.reject_dictionary(scope, "outdated labels");
        None
    }

    pub(super) fn cached_block(&self, scope: Scope, block: &Block) -> Option<Arc<Table>> {
        self.blocks.get(scope, block.range.start as i64)
    }

    /// Loads a block through the cache. Returns `None` if the block is corrupt, after which the
    /// dictionary is no longer used.
    pub(super) async fn block(
        &self,
        view: &SegmentView,
        scope: Scope,
        block: &Block,
    ) -> Result<Option<Arc<Table>>, ReadError> {
        if let Some(table) = self.cached_block(scope, block) {
            return Ok(Some(table));
        }
        let load = Load::Block(block.range.start);
        let _flight = self.flights.enter(&self.env, scope, load).await;
        if let Some(table) = self.cached_block(scope, block) {
            return Ok(Some(table));
        }

        let mut table = None;
        if let Some(bytes) = view.read_dictionary(block.range.clone()).await? {
            let block = block.clone();
            let is_light = bytes.len() <= LIGHT_BYTES;
            table = self.work(is_light, move || block.decode(&bytes)).await?;
        }
        let Some(table) = table.map(Arc::new) else {
            self.reject(view, scope, "corrupt block");
            return Ok(None);
        };

        let range = block.range.start as i64..block.range.end as i64;
        self.blocks
            .insert(scope, range, table.clone(), table.size_bytes());
        Ok(Some(table))
    }

    /// Caches an empty directory for a dictionary, so that its readers index the segment in memory.
    fn reject(&self, view: &SegmentView, scope: Scope, reason: &'static str) -> Arc<Directory> {
        view.reject_dictionary(scope, reason);
        if !view.is_held() {
            tracing::warn!(
                partition = %scope.partition, segment = %scope.segment, reason,
                "label dictionary of a tiered segment is unusable; the segment is indexed in memory"
            );
        }
        let empty = Arc::new(Directory::default());
        self.directories.insert(scope, 0..1, empty.clone(), 0);
        empty
    }
}
