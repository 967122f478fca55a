//! Writes a pack from sealed segments of the log.

use bytes::Bytes;
use mainstem_env::Env;
use mainstem_log::{Export, Partition, ReadError};
use mainstem_record::SegmentId;

use crate::{
    key::Key,
    manifest::{Entry, Part},
    store::{Store, StoreError, Upload},
};

/// A non-empty sealed segment, as the metadata records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackSegment {
    pub id: SegmentId,
    /// The segment's digest. If the metadata has none, the digest in the local index is used, which
    /// was computed as the batches were appended.
    pub digest: Option<u128>,
    /// The time at which the cluster stored the segment's last record, if that is known.
    pub stored_ms: Option<i64>,
}

/// An error in writing a pack.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PackError {
    /// A segment cannot be read from the log; see [`Partition::export`].
    #[error(transparent)]
    Log(#[from] ReadError),
    /// The local segment is not the one that was sealed.
    #[error("local segment {0} does not have the digest that the metadata records")]
    Digest(SegmentId),
    /// The store failed. The pack may exist nevertheless.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Streams segments of `partition` into the new object `key`, and returns the segments' entries.
/// Every chunk is verified when read from the log, and [`crate::verify_pack`] verifies the stored
/// result.
///
/// `throttle` is awaited with the size of each piece before the piece is written. Besides the
/// store's buffer, the call holds one chunk and one segment's index and dictionary in memory.
pub async fn write_pack<F: Future<Output = ()>>(
    env: &Env,
    store: &dyn Store,
    key: Key,
    partition: &Partition,
    segments: &[PackSegment],
    throttle: impl FnMut(u64) -> F,
) -> Result<Vec<Entry>, PackError> {
    let mut writer = PackWriter {
        key,
        upload: store.upload(&key.to_string()).await?,
        position: 0,
        throttle,
    };
    let mut entries = Vec::with_capacity(segments.len());
    for segment in segments {
        match writer.add(env, partition, *segment).await {
            Ok(entry) => entries.push(entry),
            Err(error) => {
                writer.upload.abort().await;
                return Err(error);
            }
        }
    }
    writer.upload.finish().await?;
    Ok(entries)
}

struct PackWriter<T> {
    key: Key,
    upload: Box<dyn Upload>,
    position: u64,
    throttle: T,
}

impl<T: FnMut(u64) -> F, F: Future<Output = ()>> PackWriter<T> {
    async fn add(
        &mut self,
        env: &Env,
        partition: &Partition,
        segment: PackSegment,
    ) -> Result<Entry, PackError> {
        let export = partition.export(segment.id).await?;
        if segment
            .digest
            .is_some_and(|sealed| sealed != export.index().digest())
        {
            return Err(PackError::Digest(segment.id));
        }
        let key = self.key;
        let position = self.position;
        let hash = move || (entry(&export, key, position, segment.stored_ms), export);
        let hashed = env.blocking("tier-pack", hash).await;
        let (entry, export) = hashed.ok_or(ReadError::Io(std::io::ErrorKind::Interrupted))?;
        self.write(entry.header()).await?;
        for number in 0..export.index().chunks().len() as u32 {
            self.write(export.chunk(number).await?).await?;
        }
        self.write(export.index_bytes).await?;
        if let Some(dictionary) = export.dictionary {
            self.write(dictionary).await?;
        }
        Ok(entry)
    }

    async fn write(&mut self, bytes: Bytes) -> Result<(), StoreError> {
        (self.throttle)(bytes.len() as u64).await;
        self.position += bytes.len() as u64;
        self.upload.write(bytes).await
    }
}

fn entry(export: &Export, pack: Key, position: u64, stored_ms: Option<i64>) -> Entry {
    let index = export.index();
    let info = &export.info;
    let newest_ms = info.newest_ms.unwrap_or(info.created_wall_ms);
    Entry {
        id: index.id(),
        base: index.offsets().start,
        end: index.offsets().end,
        epoch: index.epoch(),
        max_timestamp: index.max_timestamp(),
        newest_ms: newest_ms.max(stored_ms.unwrap_or(i64::MIN)),
        pack,
        position,
        bytes: index.bytes(),
        digest: index.digest(),
        index: Part::of(&export.index_bytes),
        dictionary: Part::of(export.dictionary.as_deref().unwrap_or_default()),
    }
}
