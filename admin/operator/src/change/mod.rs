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
use mainstem_record::{BrokerId, Offset, PartitionId};
use serde::{Deserialize, Serialize};

use self::configs::Edit;
pub use self::configs::loss as config_loss;
use super::{
    Operator,
    rpc::{Answer, Request},
};

/// The part of an operator's change of configs, records or groups that one specific node executes.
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
    async fn delegate(&self, node: BrokerId, task: Task) -> Result<Answer, Error> {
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
