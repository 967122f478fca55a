//! The limits on the number of partitions of a topic, of a request and of the cluster.

use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{Image, apply::PARTITIONS_PER_TOPIC_MAX};

use super::{TopicAdmin, TopicError};
use crate::error_code::ErrorCode;

/// The maximum number of partitions of all topics in one CreateTopics request, as in Kafka.
const PARTITIONS_PER_REQUEST_MAX: usize = 10_000;

/// Whether a topic counts towards `mainstem.partitions.max`. Internal topics and the overflow topic
/// do not, because the broker cannot work without those topics.
pub(crate) fn is_counted(name: &str, is_internal: bool) -> bool {
    !is_internal && name != OVERFLOW_TOPIC
}

/// Checks the partition count of one topic.
pub fn check_topic(count: i32) -> Result<(), TopicError> {
    let code = match count {
        1..=PARTITIONS_PER_TOPIC_MAX => return Ok(()),
        ..=0 => ErrorCode::InvalidPartitions,
        _ => ErrorCode::PolicyViolation,
    };
    let message =
        format!("partition count {count} must be between 1 and {PARTITIONS_PER_TOPIC_MAX}");
    Err(TopicError::new(code, message))
}

pub(super) fn check_request(count: usize) -> Result<(), TopicError> {
    if count <= PARTITIONS_PER_REQUEST_MAX {
        return Ok(());
    }
    let message = format!(
        "the request would create {count} partitions; the limit is {PARTITIONS_PER_REQUEST_MAX} \
         per request"
    );
    Err(TopicError::new(ErrorCode::PolicyViolation, message))
}

// === impl TopicAdmin ===

impl TopicAdmin {
    /// Rejects `added` more partitions if the cluster would exceed `mainstem.partitions.max`.
    pub fn check_cluster_partitions(&self, image: &Image, added: usize) -> Result<(), TopicError> {
        let overflow = image.topic(OVERFLOW_TOPIC).filter(|topic| !topic.internal);
        let exempt = overflow.map_or(0, |topic| topic.partitions.len());
        let total = added + image.topic_index.client_partitions() - exempt;
        let limit = self.node.config.kafka.partitions_max;
        if total <= limit {
            return Ok(());
        }
        let message = format!(
            "the cluster would have {total} partitions, which exceeds mainstem.partitions.max \
             ({limit})"
        );
        Err(TopicError::new(ErrorCode::PolicyViolation, message))
    }
}
