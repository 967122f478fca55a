//! The requests that an [`Operator`] sends to leaders and coordinators, and the responses: the
//! bodies of the RPC service `OPERATOR`.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_admin_backup::NewestJob;
use mainstem_admin_types::{
    backup::Backups,
    common::{Binary, Error},
    operator::{
        Config, ConfigsAltered, NodeSample, NodeTraffic, NodeUsage, OpenTransaction, TopicRates,
    },
    security::Denial,
};
use mainstem_broker_core::{
    Caller, Core, Protocol,
    query::{
        fanout::Responder,
        page::{Range, Scan},
    },
    rights::UNCHECKED,
};
use mainstem_broker_security::BanTarget;
use mainstem_env::BoxFuture;
use mainstem_peers::Service;
use mainstem_record::{PartitionId, TopicId};
use serde::{Deserialize, Serialize};

use super::{
    Operator, OperatorState,
    change::Task,
    ends::Bounds,
    groups::{Commit, ReadPosition, Snapshot, Unread},
    produce::Appended,
};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    Ends(Vec<PartitionId>),
    /// Asks a leader for the lag time at each position.
    LagTimes(Vec<ReadPosition>),
    Produce(PartitionId, Binary),
    /// Asks a coordinator for a page of the consumer and share groups whose id contains the text.
    Groups(String, Range),
    Group(String),
    Commit(String, Vec<Commit>),
    Change(Task),
    Traffic,
    Denials,
    Rates(TopicId),
    Usage,
    History,
    Transactions,
    /// Asks a node for its newest backup or restore job.
    BackupJob,
    /// Asks a node for the backup schedule and the list of backups in the schedule's store.
    Backups,
    /// Asks a node for its traffic rates of these topics.
    RatesOfTopics(Vec<TopicId>),
    /// Asks a node to put all committed metadata and users into force.
    CatchUp,
    /// Asks a node for the topic defaults of its own configuration.
    TopicDefaults,
    /// Asks a node whether one of its connections has this user, client id or address.
    HasConnection(BanTarget),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The start and end offsets of those requested partitions that the answering node leads.
    Ends(Vec<(PartitionId, Bounds)>),
    LagTimes(Vec<(ReadPosition, Unread)>),
    Appended(Appended),
    Groups(Scan<Snapshot>),
    Group(Box<Snapshot>),
    Done,
    Configs(Vec<Config>),
    TopicDefaults(BTreeMap<String, String>),
    ConfigsAltered(ConfigsAltered),
    Traffic(NodeTraffic),
    Denials(Vec<Denial>),
    Rates(TopicRates),
    Usage(Box<NodeUsage>),
    History(Vec<NodeSample>),
    Transactions(Vec<OpenTransaction>),
    BackupJob(Option<Box<NewestJob>>),
    Backups(Box<Backups>),
    /// The answering node's traffic rates of each requested topic, in the order of the request.
    RatesOfTopics(Vec<TopicRates>),
    HasConnection(bool),
}

/// Returns the error for a response that does not match the request.
pub(super) fn unexpected() -> Error {
    Error::Unavailable("unexpected response from another node".to_owned())
}

/// Returns the caller of work that needs no check of rights. This caller is used only in logs.
pub(super) fn internal_caller() -> Caller {
    Caller::anonymous(Protocol::Admin, ([0, 0, 0, 0], 0).into(), "")
}

impl Responder for OperatorState {
    const SERVICE: Service = Service::OPERATOR;
    type Request = Request;
    type Answer = Answer;

    fn core(&self) -> &Arc<Core> {
        self.broker.core()
    }

    fn answer(self: Arc<Self>, request: Request) -> BoxFuture<'static, Result<Answer, Error>> {
        let here = Operator(self);
        // The requesting node has already checked the operator's rights.
        let caller = internal_caller();
        Box::pin(async move {
            Ok(match request {
                Request::Ends(partitions) => Answer::Ends(here.led_ends(partitions)),
                Request::LagTimes(positions) => {
                    Answer::LagTimes(here.led_lag_times(positions).await)
                }
                Request::Produce(id, batch) => {
                    Answer::Appended(Box::pin(here.append_led(UNCHECKED, id, batch)).await?)
                }
                Request::Groups(search, range) => {
                    Answer::Groups(here.coordinated(&caller, search, range).await?)
                }
                Request::Group(id) => Answer::Group(Box::new(here.snapshot(&caller, &id).await?)),
                Request::Commit(id, offsets) => {
                    here.commit(&caller, id, offsets).await?;
                    Answer::Done
                }
                Request::Change(task) => here.carry_out(&caller, task).await?,
                Request::CatchUp => {
                    Box::pin(here.catch_up()).await?;
                    Answer::Done
                }
                Request::TopicDefaults => Answer::TopicDefaults(here.configured_defaults()),
                Request::Traffic => Answer::Traffic(here.own_traffic()),
                Request::Denials => Answer::Denials(here.own_denials()),
                Request::HasConnection(target) => {
                    Answer::HasConnection(here.has_own_connection(&target))
                }
                Request::Rates(topic) => Answer::Rates(here.core().traffic.rates(topic)),
                Request::RatesOfTopics(topics) => {
                    let traffic = &here.core().traffic;
                    Answer::RatesOfTopics(topics.iter().map(|id| traffic.rates(*id)).collect())
                }
                Request::Backups => {
                    Answer::Backups(Box::new(Box::pin(here.0.backups.backup_overview()).await))
                }
                Request::Usage => Answer::Usage(Box::new(here.own_usage())),
                Request::History => Answer::History(here.own_history()),
                Request::Transactions => Answer::Transactions(here.own_transactions()?),
                Request::BackupJob => Answer::BackupJob(here.0.backups.newest_job().map(Box::new)),
            })
        })
    }
}
