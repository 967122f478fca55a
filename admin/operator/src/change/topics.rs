//! Adds partitions to a topic, and deletes a topic's oldest records.

use mainstem_admin_types::{
    common::Error,
    operator::{DeleteRecords, GrowTopic, Origin, RecordsDeleted, TrimmedPartition},
};
use mainstem_broker_core::{
    Caller, NewPartitionsRequest, TopicError, TopicRef, leader_of,
    rights::{UNCHECKED, op},
};
use mainstem_broker_security::{Operation, Resource};
use mainstem_metadata::Topic;
use mainstem_record::{BrokerId, Offset, PartitionId};

use super::Task;
use crate::{Operator, partitions_of, rpc::unexpected};

/// The planned deletion of one partition's oldest records, and the leader that executes the
/// deletion.
struct Trim {
    id: PartitionId,
    leader: BrokerId,
    before: Offset,
    records: i64,
}

impl Operator {
    /// Adds partitions as CreatePartitions does.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`], or [`Error::Invalid`] unless the total is higher.
    pub async fn grow_topic(&self, caller: &Caller, grow: &GrowTopic) -> Result<(), Error> {
        self.find_topic(caller, Operation::Alter, &grow.name)
            .await?;
        let request = NewPartitionsRequest {
            name: grow.name.clone(),
            total: grow.partitions,
            assignments: None,
        };
        let broker = &self.0.broker;
        let mut results = Box::pin(broker.kafka().create_partitions(
            caller,
            vec![request],
            false,
            &(),
        ))
        .await;
        results.pop().ok_or_else(unexpected)??;
        self.audit(caller, "add-partitions", Resource::Topic(&grow.name));
        Ok(())
    }

    /// Deletes the oldest records as DeleteRecords does. All partitions are validated before any
    /// partition is changed.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`], [`Error::Invalid`] for an internal or compacted
    /// topic, or [`Error::Unavailable`], whose text says how far the deletion got.
    pub async fn delete_records(
        &self,
        caller: &Caller,
        delete: DeleteRecords,
    ) -> Result<RecordsDeleted, Error> {
        let name = &delete.topic;
        let topic = self.find_topic(caller, Operation::Delete, name).await?;
        let trims = self.plan_trims(&topic, &delete).await?;

        if !delete.dry_run {
            // The audit event comes first, because a failed deletion may have taken effect in part.
            self.audit(caller, "delete-records", Resource::Topic(name));
            for trim in &trims {
                let task = Task::DeleteRecords(trim.id, trim.before);
                self.delegate(trim.leader, task).await.map_err(|error| {
                    Error::Unavailable(format!(
                        "{name}-{}: {error}; earlier partitions have lost their records, and later \
                         ones have not",
                        trim.id.index.0
                    ))
                })?;
            }
        }

        let partitions = trims.iter().map(|trim| TrimmedPartition {
            partition: trim.id.index.0,
            start_offset: trim.before.0,
            records: trim.records,
        });
        Ok(RecordsDeleted {
            partitions: partitions.collect(),
            topic: delete.topic,
            dry_run: delete.dry_run,
        })
    }

    async fn plan_trims(&self, topic: &Topic, delete: &DeleteRecords) -> Result<Vec<Trim>, Error> {
        let name = &topic.name;
        let config = self.core().partitions.topic_config(topic);
        if topic.internal {
            let text = format!("cannot delete records of internal topic '{name}'");
            return Err(Error::Invalid(text));
        }
        if config.cleanup.compact && !config.cleanup.delete {
            return Err(Error::Invalid(format!(
                "cannot delete records of topic '{name}': its cleanup.policy lacks delete"
            )));
        }

        let ids = partitions_of(topic, delete.partition)?;
        let ends = self.ends(ids.clone()).await;
        let image = self.core().image();
        let mut trims = Vec::with_capacity(ids.len());
        for id in ids {
            let index = id.index.0;
            let text = "is not available; no record was deleted";
            let unavailable = || Error::Unavailable(format!("partition {name}-{index} {text}"));
            let bounds = *ends.get(&id).ok_or_else(unavailable)?;
            let leader = image
                .partition(id)
                .and_then(|record| leader_of(&image, record))
                .ok_or_else(unavailable)?;

            // A read clamps an offset to the nearest valid one, but here a mistyped offset would
            // delete everything.
            if matches!(delete.before, Origin::Offset(at) if !(0..=bounds.end.0).contains(&at)) {
                return Err(Error::Invalid(format!(
                    "the offset must be from 0 to {}, the end of {name}-{index}; no record was deleted",
                    bounds.end.0
                )));
            }
            // A timestamp that is mistakenly given as an offset can fall into the gap that a
            // restore leaves.
            if let Origin::Offset(at) = delete.before
                && at > bounds.start.0
                && image.count_outside_gaps(id, Offset(at - 1)..Offset(at + 1)) == 0
            {
                return Err(Error::Invalid(format!(
                    "offset {at} lies in a gap of {name}-{index} that a restore or a recovery has left; \
                     write a time as @MILLISECONDS; no record was deleted"
                )));
            }

            let mut before = self
                .locate(id, bounds, delete.before, bounds.end)
                .await
                .ok_or_else(unavailable)?;
            if let Some(limits) = &delete.at_most {
                let limit = Offset(limits.get(&index).copied().unwrap_or(0));
                before = before.min(limit.max(bounds.start));
            }
            trims.push(Trim {
                id,
                leader,
                before,
                records: image.count_offsets(id, bounds.start..before),
            });
        }

        Ok(trims)
    }

    pub(super) async fn trim_led(&self, id: PartitionId, before: Offset) -> Result<(), TopicError> {
        let permit = UNCHECKED.topic(op::Delete, TopicRef::Id(id.topic))?;
        let core = self.core();
        core.fetch_path
            .delete_records(permit, id.index, before)
            .await?;
        Ok(())
    }
}
