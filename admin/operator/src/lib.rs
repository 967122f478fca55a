//! The admin API's operations on topics, records and groups, which any node can serve.
//!
//! Only a leader knows a partition's end, and only a coordinator knows a group. The node that
//! receives a request therefore asks those nodes ([`fanout`], [`rpc`]), and keeps no state between
//! pages ([`page`]). Admin HTTP checks the caller's right to the cluster. This crate checks the
//! rights to topics and groups, as for the equivalent Kafka request.

mod backups;
mod busiest_topics;
mod change;
mod ends;
mod groups;
mod produce;
mod records;
mod registry;
mod rpc;
mod schemas;
mod setup;
mod topics;
mod traffic;
mod transactions;
mod usage;

use std::sync::Arc;

use mainstem_admin_backup::BackupService;
use mainstem_admin_types::common::Error;
use mainstem_broker::Broker;
use mainstem_broker_core::{Caller, Core, TopicRef, query::fanout, rights::Op};
use mainstem_broker_security::{Operation, Resource};
use mainstem_metadata::Topic;
use mainstem_record::{PartitionId, PartitionIndex};

pub use self::{
    change::config_loss,
    records::{Condition, is_backward},
};

/// The handle for the admin API's operations on topics, records and groups. Cheap to clone.
#[derive(Clone)]
pub struct Operator(Arc<OperatorState>);

struct OperatorState {
    broker: Broker,
    backups: BackupService,
    first_unread: groups::FirstUnread,
    lag_samples: groups::LagSamples,
    history: usage::History,
    turns: records::InspectionGate,
    registered: registry::SchemaCache,
    schema_total: schemas::total::SchemaTotal,
}

/// Returns the partition with the index `only`, or all partitions of the topic. Fails if there is
/// no such partition.
fn partitions_of(topic: &Topic, only: Option<i32>) -> Result<Vec<PartitionId>, Error> {
    let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
    let indexes = match only {
        None => 0..count,
        Some(index) if (0..count).contains(&index) => index..index + 1,
        Some(index) => {
            let name = &topic.name;
            let last = count - 1;
            let text = format!("topic '{name}' has no partition {index}, only 0 to {last}");
            return Err(Error::NotFound(text));
        }
    };
    let id = |index| PartitionId {
        topic: topic.id,
        index: PartitionIndex(index),
    };
    Ok(indexes.map(id).collect())
}

fn denied(caller: &Caller, operation: Operation, resource: Resource<'_>) -> Error {
    let principal = &caller.principal;
    let operation = operation.name();
    Error::Denied(format!(
        "{principal} is not allowed to {operation} {resource}"
    ))
}

// === impl Operator ===

impl Operator {
    /// Creates the operator, which serves requests from other nodes until the last handle is
    /// dropped.
    pub fn start(broker: Broker, backups: BackupService) -> Self {
        let shared = Arc::new(OperatorState {
            broker,
            backups,
            first_unread: groups::FirstUnread::default(),
            lag_samples: groups::LagSamples::default(),
            history: usage::History::default(),
            turns: records::InspectionGate::default(),
            registered: registry::SchemaCache::default(),
            schema_total: schemas::total::SchemaTotal::default(),
        });
        fanout::serve(&shared);
        let operator = Self(shared);
        if let Err(error) = operator.start_lag_sampler() {
            tracing::warn!(%error, "failed to start sampling the lag time of groups");
        }
        operator
    }

    fn core(&self) -> &Arc<Core> {
        self.0.broker.core()
    }

    /// Checks a right without an audit event, for filtering lists.
    fn allows(&self, caller: &Caller, operation: Operation, resource: Resource<'_>) -> bool {
        self.core().rights(caller).allows(operation, resource)
    }

    fn authorize(
        &self,
        caller: &Caller,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Result<(), Error> {
        let checked = self.core().rights(caller).check(operation, resource);
        checked.map_err(|_| denied(caller, operation, resource))
    }

    fn authorize_topic<O: Op>(&self, caller: &Caller, op: O, name: &str) -> Result<(), Error> {
        let checked = self.core().rights(caller).topic(op, name).map(drop);
        checked.map_err(|_| denied(caller, O::NEEDS, Resource::Topic(name)))
    }

    /// Authorizes `operation` and returns the topic. The right is checked first, so that a denial
    /// does not reveal whether the topic exists.
    async fn find_topic(
        &self,
        caller: &Caller,
        operation: Operation,
        name: &str,
    ) -> Result<Arc<Topic>, Error> {
        self.authorize(caller, operation, Resource::Topic(name))?;
        // This lookup also finds a topic that was just created at another node.
        let topic = TopicRef::Name(name);
        let found = self
            .core()
            .partitions
            .topic_to_produce(&topic, PartitionIndex(0));
        let missing = |_| Error::NotFound(format!("topic '{name}' does not exist"));
        found.await.map_err(missing)
    }

    fn audit(&self, caller: &Caller, operation: &'static str, resource: Resource<'_>) {
        if let Some(security) = self.0.broker.security() {
            security.audit().changed(caller, operation, &resource);
        }
    }
}
