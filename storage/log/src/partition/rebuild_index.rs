//! Index files of sealed segments that are damaged: what is in them is derived, and made again.

use std::sync::Arc;

use super::{Partition, cut::recover_options};
use crate::{
    recovery::rebuild_index,
    segment::{Redundancy, Segment},
};

impl Partition {
    /// Makes the index file of a sealed segment anew if it is damaged; `false` if it is not, or cannot
    /// be: its batches are not what was sealed either.
    pub(crate) async fn rebuild_index(&self, segment: &Arc<Segment>) -> bool {
        let tools = &self.inner.tools;
        let (options, files) = (recover_options(&self.inner), tools.files.clone());
        let before = {
            let chain = self.inner.shared.chain.read();
            let before = chain.iter().take_while(|other| other.id != segment.id);
            before.map(|other| other.spec()).collect::<Vec<_>>()
        };
        let of = segment.clone();
        let work = move || {
            let _names = of.names.lock();
            if of.is_dropped() {
                return Ok(false);
            }
            let is_new = rebuild_index(&options, &of, &before)?;
            if is_new {
                // Who reads it next opens it with the new one.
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
