//! Taking a node out of the cluster: its drain, the progress of that, and its removal.
//!
//! A drain is one flag in the metadata. The controller, the other brokers and the node itself each do
//! their part when they see it, so it goes on whatever restarts or fails meanwhile.

use std::{sync::atomic::Ordering, time::Duration};

use mainstem_env::BoxFuture;
use mainstem_metadata::{Broker, Command, Image, QuorumStatus};
use mainstem_record::{BrokerId, Member};
use serde::{Deserialize, Serialize};

use super::{check_upgraded, rpc};
use crate::{ErrorCode, TopicError, core::Core};

/// How long a live node that was removed gets to leave the quorum by itself, and so to stop cleanly.
const LEAVE_WAIT: Duration = Duration::from_secs(3);
/// How often the quorum is asked to drop a removed node, and the pause between two looks or attempts.
const REMOVE_ATTEMPTS: usize = 20;
const PAUSE: Duration = Duration::from_millis(100);

/// How far the drain of a node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStatus {
    /// Which node.
    pub node: i32,
    /// Where it stands.
    pub state: DrainState,
    /// Whether it has the broker role, without which there is nothing to drain.
    pub broker: bool,
    /// Whether it is offline.
    pub fenced: bool,
    /// Partitions that it leads.
    pub leaders: u64,
    /// Open segments that it is a replica of.
    pub open_segments: u64,
    /// Sealed segments that it is a replica of.
    pub sealed_segments: u64,
    /// Their size.
    pub sealed_bytes: u64,
    /// Its MQTT connections; `None` if it does not answer.
    pub mqtt_clients: Option<u64>,
    /// The other brokers that are offline, which a drain may have to wait for.
    pub offline: Vec<i32>,
    /// Partitions that have fewer replicas than they should once it is drained.
    pub under_replicated: u64,
}

/// Where a node stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DrainState {
    /// It takes segments and clients.
    Active,
    /// They are moving to other brokers.
    Draining,
    /// It has none left.
    Drained,
    /// It is no longer part of the cluster.
    Removed,
}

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

/// The voters that remain must be able to commit the change, and the next one.
fn check_voters(image: &Image, quorum: &QuorumStatus, node: BrokerId) -> Result<(), TopicError> {
    let voters = quorum.members.iter().filter(|member| member.voter);
    let others: Vec<BrokerId> = voters.map(|it| it.node).filter(|id| *id != node).collect();
    let is_live = |id: &&BrokerId| image.brokers.get(*id).is_some_and(|it| !it.fenced);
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

// === impl Core ===

impl Core {
    /// Whether an operator drains this node.
    pub fn is_decommissioning(&self) -> bool {
        let image = self.image();
        let me = image.brokers.get(&self.node_id());
        me.is_some_and(|me| me.decommissioning)
    }

    /// Records how many MQTT clients this node has, for the progress of a drain.
    pub fn set_mqtt_clients(&self, count: u64) {
        self.mqtt_clients.store(count, Ordering::Relaxed);
    }

    /// Waits until an operator has removed this node. It is to stop then.
    pub async fn removed(&self) {
        self.metadata.removed(&self.env, self.node_id()).await;
    }

    /// Starts or cancels the drain of a broker.
    ///
    /// # Errors
    /// The message says what to do instead.
    pub fn set_draining(
        &self,
        broker: BrokerId,
        on: bool,
    ) -> BoxFuture<'_, Result<(), TopicError>> {
        Box::pin(async move {
            self.metadata.barrier().await?;
            let image = self.image();
            check_upgraded(&image, "draining a node")?;
            if find(&image, broker)?.removed {
                return Err(invalid(format!("node {broker} is removed already")));
            }
            let command = Command::SetDecommissioning { broker, on };
            self.metadata.propose(command).await?;
            match on {
                true => tracing::info!(%broker, "draining broker on request"),
                false => tracing::info!(%broker, "drain of broker cancelled"),
            }
            Ok(())
        })
    }

    /// How far the drain of a node is.
    ///
    /// # Errors
    /// There is no such broker or controller.
    pub fn drain_status(&self, node: BrokerId) -> BoxFuture<'_, Result<DrainStatus, TopicError>> {
        Box::pin(async move {
            let image = self.image();
            let found = find(&image, node)?;
            let mqtt_clients = match found.fenced {
                true => Some(0),
                false if node == self.node_id() => Some(self.mqtt_clients.load(Ordering::Relaxed)),
                false if !found.decommissioning => None,
                false => rpc::mqtt_clients(self, node).await,
            };
            let holdings = image.holdings(node);
            let others = image.brokers.values();
            let others: Vec<&Broker> = others.filter(|it| it.stays() && it.id != node).collect();
            let short = image
                .partitions()
                .filter(|(_, topic, record)| record.replication_factor(topic) > others.len());
            let offline = others.iter().filter(|it| it.fenced);
            Ok(DrainStatus {
                node: node.0,
                state: match found.decommissioning {
                    _ if found.removed => DrainState::Removed,
                    true if holdings.is_empty() && mqtt_clients == Some(0) => DrainState::Drained,
                    true => DrainState::Draining,
                    false => DrainState::Active,
                },
                broker: found.roles.broker,
                fenced: found.fenced,
                leaders: holdings.leaders,
                open_segments: holdings.open_segments,
                sealed_segments: holdings.sealed_segments,
                sealed_bytes: holdings.sealed_bytes,
                mqtt_clients,
                offline: offline.map(|it| it.id.0).collect(),
                under_replicated: short.count() as u64,
            })
        })
    }

    /// Checks what [`Core::remove_node`] needs besides a drain.
    ///
    /// # Errors
    /// The message says what to do instead.
    pub fn check_removal(&self, node: BrokerId) -> BoxFuture<'_, Result<Member, TopicError>> {
        Box::pin(async move {
            self.metadata.barrier().await?;
            let image = self.image();
            check_upgraded(&image, "removing a node")?;
            let member = Member::new(node, find(&image, node)?.incarnation);
            check_voters(&image, &self.metadata.status(), node)?;
            Ok(member)
        })
    }

    /// Removes a node that is drained or offline from the metadata and from its quorum. Called again,
    /// it does what is left. With `force`, records that only this node has are given up.
    ///
    /// # Errors
    /// The message says what to do instead.
    pub fn remove_node(
        &self,
        node: BrokerId,
        force: bool,
    ) -> BoxFuture<'_, Result<(), TopicError>> {
        Box::pin(async move {
            let member = self.check_removal(node).await?;
            let is_live = !find(&self.image(), node)?.fenced;
            let command = Command::RemoveBroker { member, force };
            self.metadata.propose(command).await?;
            tracing::info!(%node, force, "node removed on request");
            if node == self.node_id() {
                // It leaves the quorum before it stops, and hears nothing of that afterwards.
                return Ok(());
            }
            let is_member = || {
                self.metadata
                    .status()
                    .members
                    .iter()
                    .any(|it| it.node == node)
            };
            let deadline = self.env.now() + LEAVE_WAIT;
            while is_live && is_member() && self.env.now() < deadline {
                self.env.sleep(PAUSE).await;
            }
            for _ in 1..REMOVE_ATTEMPTS {
                if !is_member() || self.metadata.remove_node(node).await.is_ok() {
                    return Ok(());
                }
                self.env.sleep(PAUSE).await;
            }
            Ok(self.metadata.remove_node(node).await?)
        })
    }

    /// Where the MQTT clients of a listener should go instead of this node; `turn` chooses among the
    /// brokers.
    pub fn server_reference(&self, listener: &str, turn: u64) -> Option<String> {
        if let Some(configured) = &self.config.mqtt.server_reference {
            return Some(configured.clone());
        }
        let image = self.image();
        let others = image.brokers.values();
        let others = others.filter(|it| it.is_available() && it.id != self.node_id());
        let addresses: Vec<&String> = others
            .filter_map(|it| it.attributes.mqtt.get(listener))
            .collect();
        let place = usize::try_from(turn).ok()?.checked_rem(addresses.len())?;
        addresses.get(place).map(|address| (*address).clone())
    }
}
