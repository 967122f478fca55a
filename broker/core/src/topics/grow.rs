//! Serves CreatePartitions: validates the requests to grow topics.

use std::sync::Arc;

use mainstem_record::BrokerId;

use super::{
    MutationQuota, Replicas, TopicAdmin, TopicError, TopicRef, check_assigned, create::Growth,
    limits,
};
use crate::{
    error_code::ErrorCode,
    rights::{Checked, NamesTopic, op},
};

/// A topic to grow (`CreatePartitions`).
#[derive(Debug, Clone)]
pub struct NewPartitionsRequest {
    /// The topic's name.
    pub name: String,
    /// The total number of partitions after the change.
    pub total: i32,
    /// Explicit replicas of each new partition; `None` for automatic placement.
    pub assignments: Option<Vec<Vec<BrokerId>>>,
}

impl NamesTopic for NewPartitionsRequest {
    fn topic_ref(&self) -> TopicRef<'_> {
        TopicRef::Name(&self.name)
    }
}

// === impl TopicAdmin ===

impl TopicAdmin {
    /// Grows each topic independently, for as long as `quota` allows. A topic never shrinks.
    pub async fn create_partitions(
        self: &Arc<Self>,
        requests: Vec<Checked<op::Alter, NewPartitionsRequest>>,
        validate_only: bool,
        quota: &dyn MutationQuota,
    ) -> Vec<Result<(), TopicError>> {
        // The partitions of earlier topics in the request count towards the limit, although the
        // image does not have them yet.
        let mut pending = 0;
        let check = |request: Checked<_, _>| -> Result<Growth, TopicError> {
            let request = request?.into_inner();
            quota.check()?;
            let growth = self.check_growth(request)?;
            let added = usize::try_from(growth.total - growth.present).unwrap_or(0);
            self.check_cluster_partitions(&self.node.image(), pending + added)?;
            pending += added;
            if !validate_only {
                quota.charge(added);
            }
            Ok(growth)
        };

        let checked = requests.into_iter().map(check);
        if validate_only {
            return checked.map(|growth| growth.map(drop)).collect();
        }

        let grow = |growth| {
            let admin = self.clone();
            async move { admin.commit_growth(growth).await }
        };
        let changes = checked.map(|growth| growth.map(grow)).collect();
        let results = self.change_topics(changes).await;
        results.into_iter().map(|topic| topic.map(drop)).collect()
    }

    fn check_growth(&self, request: NewPartitionsRequest) -> Result<Growth, TopicError> {
        let total = request.total;
        let image = self.node.image();
        let topic = TopicRef::Name(&request.name).resolve(&image)?;
        let present = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);

        if topic.is_brokers_own() {
            let message = "cannot change the partition count of an internal topic";
            return Err(TopicError::new(ErrorCode::InvalidPartitions, message));
        }
        if total <= present {
            let message = format!(
                "topic already has {present} partitions; the requested count {total} must be higher"
            );
            return Err(TopicError::new(ErrorCode::InvalidPartitions, message));
        }
        limits::check_topic(total)?;
        super::mqtt::check_leaders(&image, &topic)?;

        let factor = topic.replication_factor;
        let replicas = match request.assignments {
            Some(assigned) => {
                check_assigned(&image, &assigned, Some(factor))?;
                if assigned.len() as i64 != i64::from(total - present) {
                    let message = format!(
                        "got {} replica assignments for {} new partitions",
                        assigned.len(),
                        total - present
                    );
                    return Err(TopicError::new(
                        ErrorCode::InvalidReplicaAssignment,
                        message,
                    ));
                }
                Replicas::Assigned(assigned)
            }
            None => {
                self.check_replication_factor(&image, factor)?;
                Replicas::Count(factor)
            }
        };

        Ok(Growth {
            topic,
            present,
            total,
            replicas,
        })
    }
}
