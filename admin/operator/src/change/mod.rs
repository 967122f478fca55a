//! Changes configs, partitions, records and groups for the admin API.
//!
//! The node that receives a request checks the caller's rights. Work that only a leader, a
//! coordinator or a specific broker can do is sent to that node as a [`Task`].

mod configs;
mod elect;
mod groups;
mod reassign;
mod topics;

use mainstem_admin_types::common::Error;
use mainstem_broker_core::{Caller, query::fanout};
use mainstem_metadata::FeatureLevel;
use mainstem_record::{BrokerId, Offset, PartitionId};
use serde::{Deserialize, Serialize};

use self::configs::Edit;
pub use self::configs::loss as config_loss;
use super::{
    Operator,
    rpc::{Answer, Request},
};

/// The part of an operator's change of configs, records or groups that one specific node executes.
/// Sending a task to another node requires feature level 3.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Task {
    DescribeOwnConfigs,
    AlterOwnConfigs(Edit),
    DeleteRecords(PartitionId, Offset),
    DeleteGroup(String),
    /// Deletes a group's committed offsets at the coordinator. The fields are the group id, the
    /// topic name and the partition indexes.
    DeleteOffsets(String, String, Vec<i32>),
}

impl Operator {
    /// Fails unless `node` is known to understand the request that delegates an operator's change,
    /// a [`Task`]. An older node would reject the request as malformed.
    fn check_understands(&self, node: BrokerId) -> Result<(), Error> {
        if node == self.core().node_id() || self.core().image().feature_level >= FeatureLevel::V3 {
            return Ok(());
        }
        Err(Error::Conflict(format!(
            "node {node} must carry this out, and is not asked until the whole cluster is upgraded"
        )))
    }

    async fn delegate(&self, node: BrokerId, task: Task) -> Result<Answer, Error> {
        self.check_understands(node)?;
        Ok(fanout::ask(&self.0, node, Request::Change(task)).await?)
    }

    /// Executes this node's part of an operator's change of configs, records or groups. The
    /// requesting node has already checked the operator's rights.
    pub(super) async fn carry_out(&self, caller: &Caller, task: Task) -> Result<Answer, Error> {
        match task {
            Task::DescribeOwnConfigs => return self.own_configs().map(Answer::Configs),
            Task::AlterOwnConfigs(edit) => {
                let altered = Box::pin(self.edit_configs(self.own_resource(), edit)).await;
                return altered.map(Answer::ConfigsAltered);
            }
            Task::DeleteRecords(id, before) => Box::pin(self.trim_led(id, before)).await?,
            Task::DeleteGroup(id) => self.delete_coordinated(caller, &id).await?,
            Task::DeleteOffsets(id, topic, partitions) => {
                self.forget_commits(caller, &id, topic, partitions).await?;
            }
        }
        Ok(Answer::Done)
    }
}
