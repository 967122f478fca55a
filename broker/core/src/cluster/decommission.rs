//! Takes a node out of the cluster: drains the node, reports the progress, and removes the node.
//!
//! A drain is one flag in the metadata. The controller, the other brokers and the draining node
//! each react to the flag, so a drain continues across restarts and failures.

use std::{sync::atomic::Ordering, time::Duration};

use mainstem_admin_types::cluster::{DrainState, DrainStatus};
use mainstem_env::BoxFuture;
use mainstem_metadata::{Broker, Command, Image, ProposeError, QuorumStatus};
use mainstem_record::{BrokerId, Member};

use super::{ClusterAdmin, rpc};
use crate::{
    ErrorCode, TopicError,
    rights::{Cluster, Permit, op},
};

/// The time that a removed live node has to leave the quorum by itself, which lets the node stop
/// cleanly.
const LEAVE_WAIT: Duration = Duration::from_secs(3);
/// The number of attempts to drop a removed node from the quorum. [`PAUSE`] separates two attempts
/// or checks.
const REMOVE_ATTEMPTS: usize = 20;
const PAUSE: Duration = Duration::from_millis(100);

fn invalid(message: String) -> TopicError {
    TopicError::new(ErrorCode::InvalidRequest, message)
}

fn find(image: &Image, node: BrokerId) -> Result<&Broker, TopicError> {
    match image.brokers.get(&node) {
        Some(found) if found.roles.gateway => Err(invalid(format!(
            "node {node} is a gateway: stop it, and it leaves the cluster by itself"
        ))),
        Some(found) => Ok(found),
        None => Err(TopicError::new(
            ErrorCode::BrokerIdNotRegistered,
            format!("node {node} is not registered; `mainstem cluster nodes` lists the nodes"),
        )),
    }
}

/// Checks that a majority of the voters without `node` is online. The remaining voters must be able
/// to commit the removal, and the next change.
fn check_voters(image: &Image, quorum: &QuorumStatus, node: BrokerId) -> Result<(), TopicError> {
    let voters = quorum.members.iter().filter(|member| member.voter);
    let others: Vec<BrokerId> = voters
        .map(|voter| voter.node)
        .filter(|id| *id != node)
        .collect();
    let is_live = |id: &&BrokerId| image.brokers.get(*id).is_some_and(|broker| !broker.fenced);
    let live = others.iter().filter(is_live).count();
    if live > others.len() / 2 {
        return Ok(());
    }
    Err(invalid(format!(
        "without node {node}, {live} of {} voters would be online, which is no majority; first \
         add a node with the controller role, or start or remove the voters that are offline",
        others.len()
    )))
}

// === impl ClusterAdmin ===

impl ClusterAdmin {
    /// Serves `UnregisterBroker`: removes a broker that is permanently gone. Records that only this
    /// broker held are lost (R38), and another node can replace the broker as a voter. A repeated
    /// call completes the remaining steps.
    ///
    /// # Errors
    /// BROKER_ID_NOT_REGISTERED for an unknown broker, INVALID_REQUEST while the broker is alive,
    /// and a retriable code if the outcome is unknown.
    pub async fn unregister(
        &self,
        _: Permit<op::Alter, Cluster>,
        id: BrokerId,
    ) -> Result<(), TopicError> {
        let metadata = &self.node.metadata;
        let image = self.node.image();
        let broker = image.brokers.get(&id).ok_or_else(|| {
            let message = format!("broker {id} is not registered");
            TopicError::new(ErrorCode::BrokerIdNotRegistered, message)
        })?;
        if !broker.fenced {
            let message = format!("broker {id} is alive: stop it first");
            return Err(TopicError::new(ErrorCode::InvalidRequest, message));
        }

        let later = |error: ProposeError| match &error {
            // Kafka's clients retry this request after REQUEST_TIMED_OUT.
            ProposeError::Unavailable(_) => {
                TopicError::new(ErrorCode::RequestTimedOut, error.to_string())
            }
            _ => error.into(),
        };
        let member = Member::new(id, broker.incarnation);
        if broker.roles.gateway {
            let command = Command::RemoveGateway { member };
            metadata.propose(command).await.map_err(later)?;
        } else if !(broker.lost && broker.listeners.is_empty()) {
            let command = Command::UnregisterBroker { member };
            metadata.propose(command).await.map_err(later)?;
            tracing::warn!(broker = %id, "broker unregistered; data with no other replica is lost");
        }

        metadata.remove_node(id).await.map_err(later)
    }

    /// Whether an operator has started a drain of this node.
    pub fn is_decommissioning(&self) -> bool {
        let image = self.node.image();
        let me = image.brokers.get(&self.node.node_id());
        me.is_some_and(|me| me.decommissioning)
    }

    /// Records how many MQTT clients this node has, for the progress of a drain.
    pub fn set_mqtt_clients(&self, count: u64) {
        self.mqtt_clients.store(count, Ordering::Relaxed);
    }

    /// Waits until an operator has removed this node. The caller must then stop the node.
    pub async fn removed(&self) {
        self.node
            .metadata
            .removed(&self.node.env, self.node.node_id())
            .await;
    }

    /// Starts or cancels the drain of a broker.
    ///
    /// # Errors
    /// Fails if the broker cannot be drained. The error's message tells the operator how to
    /// proceed.
    pub fn set_draining(
        &self,
        broker: BrokerId,
        on: bool,
    ) -> BoxFuture<'_, Result<(), TopicError>> {
        Box::pin(async move {
            self.node.metadata.barrier().await?;
            let image = self.node.image();
            if find(&image, broker)?.removed {
                return Err(invalid(format!("node {broker} is removed already")));
            }
            let command = Command::SetDecommissioning { broker, on };
            self.node.metadata.propose(command).await?;
            if on {
                tracing::info!(%broker, "draining broker on request")
            } else {
                tracing::info!(%broker, "drain of broker cancelled")
            }
            Ok(())
        })
    }

    /// Returns the progress of a node's drain.
    ///
    /// # Errors
    /// Fails if `node` is not a registered broker or controller.
    pub fn drain_status(&self, node: BrokerId) -> BoxFuture<'_, Result<DrainStatus, TopicError>> {
        Box::pin(async move {
            let image = self.node.image();
            let found = find(&image, node)?;
            let mqtt_clients = if found.fenced {
                Some(0)
            } else if node == self.node.node_id() {
                Some(self.mqtt_clients.load(Ordering::Relaxed))
            } else if found.decommissioning {
                rpc::mqtt_clients(self, node).await
            } else {
                None
            };

            let holdings = image.holdings(node);
            let others: Vec<&Broker> = image
                .brokers
                .values()
                .filter(|other| other.stays() && other.id != node)
                .collect();
            let short = image
                .partitions()
                .filter(|(_, topic, record)| record.replication_factor(topic) > others.len());
            let offline = others.iter().filter(|other| other.fenced);

            Ok(DrainStatus {
                node: node.0,
                state: if found.removed {
                    DrainState::Removed
                } else if !found.decommissioning {
                    DrainState::Active
                } else if holdings.is_empty() && mqtt_clients == Some(0) {
                    DrainState::Drained
                } else {
                    DrainState::Draining
                },
                broker: found.roles.broker,
                fenced: found.fenced,
                leaders: holdings.leaders,
                open_segments: holdings.open_segments,
                sealed_segments: holdings.sealed_segments,
                sealed_bytes: holdings.sealed_bytes,
                mqtt_clients,
                offline: offline.map(|broker| broker.id.0).collect(),
                under_replicated: short.count() as u64,
            })
        })
    }

    /// Checks the preconditions of [`Self::remove_node`], except that the node is drained.
    ///
    /// # Errors
    /// Fails if the node cannot be removed. The error's message tells the operator how to proceed.
    pub fn check_removal(&self, node: BrokerId) -> BoxFuture<'_, Result<Member, TopicError>> {
        Box::pin(async move {
            self.node.metadata.barrier().await?;
            let image = self.node.image();
            let member = Member::new(node, find(&image, node)?.incarnation);
            check_voters(&image, &self.node.metadata.status(), node)?;
            Ok(member)
        })
    }

    /// Removes a drained or offline node from the metadata and from the quorum. A repeated call
    /// completes the remaining steps. With `force`, records that only the removed node holds are
    /// lost.
    ///
    /// # Errors
    /// Fails if the node cannot be removed. The error's message tells the operator how to proceed.
    pub fn remove_node(
        &self,
        node: BrokerId,
        force: bool,
    ) -> BoxFuture<'_, Result<(), TopicError>> {
        Box::pin(async move {
            let member = self.check_removal(node).await?;
            let is_live = !find(&self.node.image(), node)?.fenced;
            let command = Command::RemoveBroker { member, force };
            self.node.metadata.propose(command).await?;
            tracing::info!(%node, force, "node removed on request");

            if node == self.node.node_id() {
                // This node leaves the quorum before stopping, and then gets no confirmation.
                return Ok(());
            }

            let is_member = || {
                self.node
                    .metadata
                    .status()
                    .members
                    .iter()
                    .any(|member| member.node == node)
            };
            let deadline = self.node.env.now() + LEAVE_WAIT;
            while is_live && is_member() && self.node.env.now() < deadline {
                self.node.env.sleep(PAUSE).await;
            }

            for _ in 1..REMOVE_ATTEMPTS {
                if !is_member() || self.node.metadata.remove_node(node).await.is_ok() {
                    return Ok(());
                }
                self.node.env.sleep(PAUSE).await;
            }
            Ok(self.node.metadata.remove_node(node).await?)
        })
    }

    /// Returns the address that MQTT clients of `listener` should connect to instead of this node.
    /// Unless an address is configured, `turn` selects one of the other available brokers.
    pub fn server_reference(&self, listener: &str, turn: u64) -> Option<String> {
        if let Some(configured) = &self.node.config.mqtt.server_reference {
            return Some(configured.clone());
        }
        let image = self.node.image();
        let addresses: Vec<&String> = image
            .brokers
            .values()
            .filter(|broker| broker.is_available() && broker.id != self.node.node_id())
            .filter(|broker| broker.sideline.is_none())
            .filter_map(|broker| broker.attributes.mqtt.get(listener))
            .collect();
        let place = usize::try_from(turn).ok()?.checked_rem(addresses.len())?;
        addresses.get(place).map(|address| (*address).clone())
    }
}
