//! Checks each record against the topic's rules, and lists the records of a batch that break a rule
//! (KIP-467).

use std::ops::RangeInclusive;

use mainstem_config::TopicConfig;
use mainstem_record::{
    BatchError, RecordView, RecordsSummary, TimestampMs, TimestampType, records,
};

use super::ProduceError;
use crate::error_code::ErrorCode;

/// The maximum number of invalid records that a response lists, which equals librdkafka's
/// `batch.num.messages`. A few compressed bytes can hold millions of records.
pub const RECORD_ERRORS_MAX: usize = 10_000;

/// The rules that each record must meet.
#[derive(Debug, Clone)]
pub(super) struct RecordRules {
    needs_key: bool,
    timestamps: RangeInclusive<i64>,
}

// === impl RecordRules ===

impl RecordRules {
    pub(super) fn of(config: &TopicConfig, now_ms: i64) -> Self {
        let timestamps = match config.message_timestamp_type {
            TimestampType::LogAppendTime => i64::MIN..=i64::MAX,
            TimestampType::CreateTime => {
                now_ms.saturating_sub(config.timestamp_before_max_ms)
                    ..=now_ms.saturating_add(config.timestamp_after_max_ms)
            }
        };
        Self {
            needs_key: config.cleanup.compact,
            timestamps,
        }
    }

    /// Whether the summary shows that no record breaks a rule.
    pub(super) fn are_met(&self, summary: &RecordsSummary) -> bool {
        !(self.needs_key && summary.any_null_key)
            && self.timestamps.contains(&summary.min_timestamp.0)
            && self.timestamps.contains(&summary.max_timestamp.0)
    }

    /// Returns the rejection of a batch, or `None` if no record breaks a rule.
    pub(super) fn blame(
        &self,
        batch: &[u8],
        decompressed_bytes_max: usize,
    ) -> Result<Option<ProduceError>, BatchError> {
        let mut decisive: Option<(ErrorCode, i32, &str)> = None;
        let mut blamed = Vec::new();
        for (index, record) in (0..).zip(&records(batch, decompressed_bytes_max)?) {
            let Some((broken, why)) = self.broken_by(&record?) else {
                continue;
            };

            // As in Kafka, one invalid timestamp decides the code of the batch.
            if decisive
                .is_none_or(|(code, ..)| code != broken && broken == ErrorCode::InvalidTimestamp)
            {
                decisive = Some((broken, index, why));
            }
            if blamed.len() < RECORD_ERRORS_MAX {
                blamed.push((index, why));
            }
        }

        let Some((code, first, why)) = decisive else {
            return Ok(None);
        };
        let message = format!("record {first} of the batch was rejected: {why}");
        Ok(Some(ProduceError {
            record_errors: blamed,
            ..ProduceError::with_message(code, message)
        }))
    }

    fn broken_by(&self, record: &RecordView<'_>) -> Option<(ErrorCode, &'static str)> {
        if self.needs_key && record.key.is_none() {
            let why = "compacted topic cannot accept a record without a key";
            return Some((ErrorCode::InvalidRecord, why));
        }
        // As in Kafka, a record without a timestamp has no age.
        if record.timestamp == TimestampMs::NONE || self.timestamps.contains(&record.timestamp.0) {
            return None;
        }
        let why = if record.timestamp.0 < *self.timestamps.start() {
            "timestamp is older than message.timestamp.before.max.ms allows"
        } else {
            "timestamp is further ahead than message.timestamp.after.max.ms allows"
        };
        Some((ErrorCode::InvalidTimestamp, why))
    }
}
