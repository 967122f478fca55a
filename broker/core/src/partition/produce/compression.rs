//! The size and the codec of a stored batch: `max.message.bytes` and `compression.type`.

use bytes::Bytes;
use mainstem_config::{BATCH_BYTES_MAX, TopicConfig};
use mainstem_record::{BatchError, BatchHeader, Codec, recompress};

use super::{ProduceError, ProducePath};
use crate::error_code::ErrorCode;

/// Rejects a batch that is larger than the topic allows.
pub(super) fn check_size(batch: &[u8], config: &TopicConfig) -> Result<(), ProduceError> {
    if batch.len() > config.batch_bytes_max() {
        Err(too_large(&format!("of {} bytes", batch.len()), config))
    } else {
        Ok(())
    }
}

/// Builds the error for an oversized batch. The message names the topic's limit, or the broker's if
/// that is lower.
fn too_large(which: &str, config: &TopicConfig) -> ProduceError {
    let message = match config.batch_bytes_max() {
        BATCH_BYTES_MAX => format!(
            "record batch {which} exceeds the broker's hard limit of {BATCH_BYTES_MAX} bytes, \
             which max.message.bytes cannot raise"
        ),
        limit => format!("record batch {which} exceeds max.message.bytes ({limit})"),
    };
    ProduceError::with_message(ErrorCode::MessageTooLarge, message)
}

// === impl ProducePath ===

impl ProducePath {
    /// Returns a validated batch in the topic's codec. As in Kafka, a batch that already has that
    /// codec is unchanged, whatever the compression level. Any other batch must fit
    /// `max.message.bytes` again after recompression.
    pub(super) async fn recompressed(
        &self,
        batch: Bytes,
        config: &TopicConfig,
    ) -> Result<Bytes, ProduceError> {
        let Some(target) = config.compression() else {
            return Ok(batch);
        };
        if BatchHeader::parse(&batch)?.attributes.codec()? == target.codec {
            return Ok(batch);
        }

        let is_uncompressed = target.codec == Codec::None;
        let limit = if is_uncompressed {
            // Decompression stops before allocating a batch that would be rejected.
            config.batch_bytes_max()
        } else {
            self.node.config.storage.decompressed_batch_bytes_max
        };

        // A high level takes milliseconds even for a small batch.
        let work = move || recompress(&batch, target, limit);
        let result = self.recompression.run(&self.node.env, work).await;

        let which = || format!("with compression.type={}", config.compression_type.name());
        match result.ok_or(ErrorCode::NotLeaderOrFollower)? {
            Ok(batch) if batch.len() <= config.batch_bytes_max() => Ok(batch.freeze()),
            Ok(_) => Err(too_large(&which(), config)),
            Err(BatchError::TooLarge { .. }) if is_uncompressed => Err(too_large(&which(), config)),
            Err(error) => Err(error.into()),
        }
    }
}
