//! Rebuilds the corrupt index file of a sealed segment, whose contents are derived from the
//! batches.

use std::sync::Arc;

use super::{Partition, cut::recover_options};
use crate::{
    recovery::rebuild_index,
    segment::{Redundancy, Segment},
};

impl Partition {
    /// Rebuilds the index file of a sealed segment if that file is corrupt. Returns false if the
    /// file is intact, or if the batches are corrupt too.
    pub(crate) async fn rebuild_index(&self, segment: &Arc<Segment>) -> bool {
        let tools = &self.inner.tools;
        let options = recover_options(&self.inner);
        let files = tools.files.clone();
        let before = {
            let chain = self.inner.shared.chain.read();
            chain
                .iter()
                .take_while(|other| other.id != segment.id)
                .map(|other| other.spec())
                .collect::<Vec<_>>()
        };

        let of = segment.clone();
        let work = move || {
            let _names = of.names.lock();
            if of.is_dropped() {
                return Ok(false);
            }
            let is_new = rebuild_index(&options, &of, &before)?;
            if is_new {
                // Close the segment, so that the next reader loads the new index.
                files.close(of.id);
            }
            Ok(is_new)
        };

        let path = segment.path.display();
        match tools.env.blocking("log-index", work).await {
            Some(Ok(false)) | None => false,
            Some(Ok(true)) => {
                tracing::warn!(
                    partition = %segment.partition, %path,
                    "rebuilt the corrupt index file of a sealed segment"
                );
                segment.set_redundancy(Redundancy::Unknown);
                true
            }
            Some(Err(error)) => {
                let error: crate::LogError = error;
                tracing::error!(
                    partition = %segment.partition, %error, %path,
                    "failed to rebuild a corrupt index file"
                );
                false
            }
        }
    }
}
