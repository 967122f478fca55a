//! The services of a node that links need.
//!
//! A link is a task inside the node, so it needs more than a client's requests offer: the node's
//! environment, its fencing state, and partitions of any leader. [`LinkNode`] offers these services
//! and no other part of [`Core`]. [`LinkCalls`] carries requests to the node that runs a link.

use std::sync::{Arc, Weak};

use mainstem_admin_types::{common::Error, topic_text::TopicText};
use mainstem_broker_core::{
    coordinator::InternalTopic,
    query::fanout::{self, Answers, Failure, Responder},
    routing::{PartitionAccess, Reader},
};
use mainstem_broker_mqtt::SET_ASIDE_PARTITIONS;
use mainstem_config::{Config, TopicConfig};
use mainstem_env::{BoxFuture, Env};
use mainstem_log::Ends;
use mainstem_metadata::{Command, links::AlterLink};
use mainstem_peers::Service;
use mainstem_record::{BrokerId, Member, Offset, PartitionId, PartitionName, TimestampMs};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{Caller, Core, ErrorCode, Image, Rights, SET_ASIDE_TOPIC, Topic, TopicError};

/// The services that a node offers to the links to other brokers that run on it. No method checks
/// rights: a link checks [`Self::rights`] itself. Cheap to clone.
#[derive(Clone)]
pub struct LinkNode(pub(crate) Arc<Core>);

/// Answers the requests about the links of one node.
pub trait LinkResponder: Send + Sync + 'static {
    /// The type of a request about links that one node sends to another.
    type Request: Clone + Serialize + DeserializeOwned + Send + Sync + 'static;
    /// The type of a node's answer to a request about links.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// Computes this node's answer to a request.
    fn answer(
        self: Arc<Self>,
        request: Self::Request,
    ) -> BoxFuture<'static, Result<Self::Answer, Error>>;
}

/// Carries requests between the [`LinkResponder`]s of all nodes. The responder owns this handle.
pub struct LinkCalls<R>(Arc<LinkEndpoint<R>>);

struct LinkEndpoint<R> {
    core: Arc<Core>,
    responder: Weak<R>,
}

// === impl LinkNode ===

impl LinkNode {
    /// The node's files, network, time, randomness and tasks.
    pub fn env(&self) -> &Env {
        &self.0.env
    }

    /// The node's configuration.
    pub fn config(&self) -> &Config {
        &self.0.config
    }

    /// The registry of the node's metrics.
    pub fn registry(&self) -> &prometheus::Registry {
        &self.0.registry
    }

    /// The counter of the links' positions that failed a check.
    pub fn violations(&self) -> &mainstem_broker_core::violations::ViolationCounter {
        &self.0.violations.link
    }

    /// Returns a new token that is cancelled when the node stops.
    pub fn stop_token(&self) -> CancellationToken {
        self.0.stop.child_token()
    }

    /// Runs a link's background task on the node. See [`Core::spawn`].
    pub fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(name, future)
    }

    /// The node's id and incarnation.
    pub fn me(&self) -> Member {
        self.0.me()
    }

    /// Returns this node's broker id.
    pub fn node_id(&self) -> BrokerId {
        self.0.node_id()
    }

    /// Whether the cluster may have fenced this node without the node knowing. See
    /// `Replication::may_be_fenced`.
    pub fn may_be_fenced(&self) -> bool {
        self.0.replication.may_be_fenced()
    }

    /// Lists the reasons for which the node is not ready. See [`Core::readiness`].
    pub fn readiness(&self) -> Vec<String> {
        self.0.readiness()
    }

    /// Lists the faults that leave the node ready, and the topics whose publishes wait for the disk.
    pub fn faults(&self) -> Vec<TopicText> {
        let mut faults = self.0.degraded();
        faults.extend(self.0.maintenance.describe_held_topics());
        faults
    }

    /// Returns the checker of the ACL rights of `caller`. See [`Core::rights`].
    pub fn rights<'a>(&'a self, caller: &'a Caller) -> Rights<'a> {
        self.0.rights(caller)
    }

    /// Returns the rule that marks records in a framed topic. See `ProducePath::framing`.
    pub fn framing(
        &self,
        topic: mainstem_record::TopicId,
    ) -> Option<mainstem_broker_core::Framing> {
        self.0.produce_path.framing(topic)
    }

    /// The metadata that this node has applied.
    pub fn image(&self) -> Arc<Image> {
        self.0.image()
    }

    /// Returns metadata that includes every change committed before the call. See
    /// `ClusterAdmin::newest_image`.
    pub async fn newest_image(&self) -> Result<Arc<Image>, TopicError> {
        self.0.cluster_admin.newest_image().await
    }

    /// Returns a receiver that is notified when [`Self::image`] changes.
    pub fn image_changes(&self) -> watch::Receiver<u64> {
        self.0.metadata.changes()
    }

    /// Returns a receiver that is notified when this node gains or loses a leadership. See
    /// `Partitions::led_changes`.
    pub fn led_changes(&self) -> watch::Receiver<u64> {
        self.0.partitions.led_changes()
    }

    /// Returns a receiver that is notified when further partitions can be read at this node. See
    /// `Routing::opened_partitions`.
    pub fn opened_partitions(&self) -> watch::Receiver<u64> {
        self.0.routing.opened_partitions()
    }

    /// Commits the addition, change or removal of a link to the metadata.
    pub async fn alter_link(&self, change: AlterLink) -> Result<(), TopicError> {
        self.0.metadata.propose(Command::AlterLink(change)).await?;
        Ok(())
    }

    /// Returns the effective configs of a topic. See `Partitions::topic_config`.
    pub fn topic_config(&self, topic: &Topic) -> Arc<TopicConfig> {
        self.0.partitions.topic_config(topic)
    }

    /// Returns a partition's name for logs and errors. See `LocalNode::partition_name`.
    pub fn partition_name(&self, id: PartitionId) -> PartitionName {
        self.0.node.partition_name(id)
    }

    /// Returns a partition's start and end offsets according to the leader. See
    /// `Routing::leader_ends`.
    pub fn leader_ends(&self, id: PartitionId) -> BoxFuture<'_, Result<Ends, ErrorCode>> {
        self.0.routing.leader_ends(id)
    }

    /// Asks a partition's leader for the first record that has arrived at `at_least` or later. See
    /// `Routing::leader_arrived_since`.
    pub fn leader_offset_at(
        &self,
        id: PartitionId,
        at_least: TimestampMs,
    ) -> BoxFuture<'_, Option<Offset>> {
        self.0.routing.leader_arrived_since(id, at_least)
    }

    /// Returns a reader of a partition's records, wherever the replicas are. See `Routing::reader`.
    pub fn reader(&self, id: PartitionId) -> Result<Reader, ErrorCode> {
        self.0.routing.reader(id)
    }

    /// Returns the access for appending to a partition, locally or through the queue to the leader.
    /// See `Routing::queued_writer`.
    pub fn queued_writer(&self, id: PartitionId) -> Result<PartitionAccess, ErrorCode> {
        self.0.routing.queued_writer(id)
    }

    /// Returns [`SET_ASIDE_TOPIC`], or `None` if no link has created that topic yet.
    pub fn set_aside_topic(&self) -> Option<InternalTopic> {
        InternalTopic::find(&self.0, SET_ASIDE_TOPIC)
    }

    /// Creates the internal topic [`SET_ASIDE_TOPIC`], which keeps the messages that links have set
    /// aside after a rejection.
    pub fn create_set_aside_topic(&self) -> BoxFuture<'_, Result<Arc<Topic>, TopicError>> {
        InternalTopic::create(&self.0, SET_ASIDE_TOPIC, SET_ASIDE_PARTITIONS)
    }
}

// === impl LinkCalls ===

impl<R: LinkResponder> LinkCalls<R> {
    /// Creates the handle through which `responder` exchanges requests about links with other
    /// nodes. Other nodes get no answer before [`Self::serve`].
    pub fn new(node: &LinkNode, responder: Weak<R>) -> Self {
        let core = node.0.clone();
        Self(Arc::new(LinkEndpoint { core, responder }))
    }

    /// Starts answering other nodes' requests about links, for as long as this handle lives.
    pub fn serve(&self) {
        fanout::serve(&self.0);
    }

    /// Sends a request about links to one node, which may be this node, and returns the answer.
    pub async fn ask(&self, node: BrokerId, request: R::Request) -> Result<R::Answer, Failure> {
        fanout::ask(&self.0, node, request).await
    }

    /// Sends requests about links to several nodes concurrently, and waits for the answers or their
    /// timeout.
    pub async fn ask_each(&self, requests: Vec<(BrokerId, R::Request)>) -> Answers<R::Answer> {
        fanout::ask_each(&self.0, requests).await
    }
}

impl<R: LinkResponder> Responder for LinkEndpoint<R> {
    const SERVICE: Service = Service::LINKS;
    type Request = R::Request;
    type Answer = R::Answer;

    fn core(&self) -> &Arc<Core> {
        &self.core
    }

    fn answer(
        self: Arc<Self>,
        request: R::Request,
    ) -> BoxFuture<'static, Result<R::Answer, Error>> {
        match self.responder.upgrade() {
            Some(responder) => responder.answer(request),
            None => {
                let stopping = Error::Unavailable("the node is shutting down".to_owned());
                Box::pin(async { Err(stopping) })
            }
        }
    }
}
