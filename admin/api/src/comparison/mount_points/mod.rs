//! The mount points of all nodes, which confine a token's rules at the admin listener.
//!
//! The admin listener has no mount point, and a device's token is valid at every node. So a node
//! must know the mount points of the others, also while they are down. From feature level 7, each
//! node records its own in the metadata.
//!
//! A node without such a record is asked. Mount points cannot change while a node runs, so each
//! incarnation is asked only until it has answered. Both bodies of the call carry all that the
//! sender has heard, which tells a restarted node about the nodes that are down.

mod record;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker::{Caller, MountPoint};
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_metadata::{Broker, FeatureLevel, Image};
use mainstem_peers::{CallError, Peers, Service};
use mainstem_record::{BrokerId, Incarnation};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::record::record_mount_points;
use super::{PERIOD, UNAVAILABLE, VERSION, report::Report};
use crate::{Admin, Started, health::ANSWER_WAIT};

/// The pause between two checks whether this node has started.
const START_PAUSE: Duration = Duration::from_millis(10);

pub(super) type MountPointsByNode = BTreeMap<BrokerId, NodeMountPoints>;

/// The mount points of one node's MQTT listeners.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct NodeMountPoints {
    /// The incarnation that has these mount points. `None` if the node is only presumed to have
    /// none, because it is joining or runs a release without mount points.
    incarnation: Option<Incarnation>,
    templates: BTreeSet<String>,
    /// True if the node runs 0.6.0, and may have a mount point that `templates` lacks.
    has_others: bool,
}

/// The latest mount points that this node has heard of, and that the metadata lacks.
#[derive(Default)]
pub(crate) struct MountPoints(Mutex<MountPointsByNode>);

/// No running node knows the mount points of this node.
pub(crate) struct UnknownNode(pub(crate) BrokerId);

/// Returns the mount points of this node's listeners, or else the one that is set for the node. The
/// latter lets a broker without MQTT listeners declare the mount point of its gateways.
fn own_templates(config: &Config) -> BTreeSet<String> {
    let mut templates: BTreeSet<String> = config
        .mqtt_listeners()
        .into_iter()
        .filter_map(|listener| listener.mount_point)
        .collect();

    if templates.is_empty() {
        templates.extend(config.mqtt.mount_point.clone());
        templates.remove("");
    }
    templates
}

/// Lists the other brokers and gateways, including those that are down.
fn other_servers<'a>(here: &Started, image: &'a Image) -> Vec<&'a Broker> {
    image
        .brokers
        .values()
        .filter(|node| node.id != here.core.node_id())
        .filter(|node| node.roles.serves_clients() && !node.removed)
        .collect()
}

/// Lists the other brokers and gateways whose mount points are not in the metadata.
fn unrecorded_servers<'a>(here: &Started, image: &'a Image) -> Vec<&'a Broker> {
    let mut servers = other_servers(here, image);
    servers.retain(|node| !image.mount_points.contains_key(&node.id));
    servers
}

/// Lists the recorded mount points of the other nodes that serve clients, and those of the last
/// gateway that has left with one.
fn recorded_templates(here: &Started, image: &Image) -> BTreeSet<String> {
    let servers = other_servers(here, image);

    let mut templates = BTreeSet::new();
    for (id, of_node) in &image.mount_points {
        let has_left = !image.brokers.contains_key(id);
        if has_left || servers.iter().any(|node| node.id == *id) {
            templates.extend(of_node.iter().cloned());
        }
    }
    templates
}

/// Keeps only the entries of the other nodes that serve clients, and those of the last gateways
/// with a mount point. A record in the metadata replaces a node's entry.
///
/// A gateway leaves the cluster when it stops. If its mount points stopped counting, an outage of
/// those gateways would lift the limits of their devices' tokens.
fn forget_former_nodes(known: &mut MountPointsByNode, here: &Started, image: &Image) {
    let servers = other_servers(here, image);
    let has_mounted_gateway = servers.iter().any(|node| {
        let heard = known.get(&node.id).map(|entry| &entry.templates);
        let templates = image.mount_points.get(&node.id).or(heard);
        node.roles.gateway && templates.is_some_and(|templates| !templates.is_empty())
    });

    known.retain(|id, _| !image.mount_points.contains_key(id));

    let server_ids: BTreeSet<BrokerId> = servers.iter().map(|node| node.id).collect();
    known.retain(|id, entry| {
        let has_left = !image.brokers.contains_key(id);
        server_ids.contains(id) || has_left && !has_mounted_gateway && !entry.templates.is_empty()
    });
}

/// Whether a node that does not serve the call may count as having no mount point. A joining node
/// has never served a client, and the releases below feature level 6 have no mount points.
fn is_joining_or_old(image: &Image, node: &Broker) -> bool {
    let is_first_start = node.incarnation.0 == image.incarnation_floor.saturating_add(1);
    node.roles.gateway || is_first_start || image.feature_level < FeatureLevel::V6
}

async fn call(peers: Peers, node: BrokerId, request: Bytes) -> Result<Bytes, CallError> {
    peers
        .call_when_free(node, Service::SETTINGS, request, ANSWER_WAIT)
        .await
}

/// Learns the mount points of the other nodes before a request needs them, until the node stops.
pub(super) async fn follow(env: Env, admin: Weak<Admin>) {
    while let Some(admin) = admin.upgrade() {
        let pause = match admin.node() {
            Err(_) => START_PAUSE,
            Ok(here) => {
                let config = &here.config;
                let has_token_rules = config.security.jwt_acl_claim.is_some();
                if here.core.stop.is_cancelled() || !has_token_rules {
                    return;
                }

                admin.mount_points.learn(here).await;
                PERIOD
            }
        };

        drop(admin);
        env.sleep(pause).await;
    }
}

// === impl MountPoints ===

impl MountPoints {
    /// Replaces the rules of the caller's token by those that hold at the admin listener. Returns
    /// the prefix below which the token's Allows now hold, if there is one.
    ///
    /// # Errors
    /// A node's mount points are unknown. The caller then has the rules that are safe under any
    /// mount point.
    pub(crate) async fn confine(
        &self,
        here: &Started,
        caller: &mut Caller,
    ) -> Result<Option<String>, UnknownNode> {
        let rights = caller.login_rights.as_ref();
        if rights.is_none_or(|rights| rights.rules.is_empty()) {
            return Ok(None);
        }

        self.learn(here).await;

        let image = here.core.image();
        let mut templates = own_templates(&here.config);
        templates.extend(recorded_templates(here, &image));

        let mut has_others = false;
        let mut unknown = unrecorded_servers(here, &image);
        {
            let mut known = self.0.lock();
            forget_former_nodes(&mut known, here, &image);
            for of_node in known.values() {
                templates.extend(of_node.templates.iter().cloned());
                has_others |= of_node.has_others;
            }
            unknown.retain(|node| !known.contains_key(&node.id));
        }

        // Below level 7, a cluster without mount points must go on serving after a restart without
        // one broker. So a broker that has been down since then counts as having none, if no other
        // node has one.
        if templates.is_empty() && !has_others {
            unknown.retain(|node| !node.fenced);
        }

        let config = &here.config.mqtt;
        let templates = (!has_others && unknown.is_empty()).then_some(&templates);
        if let Some(rights) = MountPoint::confined_rights(templates, caller, config) {
            caller.login_rights = Some(Arc::new(rights));
        }

        match unknown.first() {
            Some(node) => Err(UnknownNode(node.id)),
            None => Ok(templates.and_then(|all| MountPoint::only_prefix(all, caller, config))),
        }
    }

    /// Returns all that this node knows, including its own mount points.
    pub(super) fn all(&self, here: &Started) -> MountPointsByNode {
        let mut all = self.0.lock().clone();
        if let Some(node) = here.core.image().brokers.get(&here.core.node_id()) {
            let own = NodeMountPoints {
                incarnation: Some(node.incarnation),
                templates: own_templates(&here.config),
                has_others: false,
            };
            all.insert(node.id, own);
        }
        all
    }

    /// Keeps the mount points of each node's latest incarnation.
    pub(super) fn merge(&self, heard: MountPointsByNode) {
        let mut known = self.0.lock();
        for (node, of_node) in heard {
            let kept = known.entry(node).or_default();
            // The tags of 0.6.0 may tell another node more than they have told this one.
            let rank = |entry: &NodeMountPoints| (entry.incarnation, !entry.has_others);
            if rank(&of_node) > rank(kept) {
                *kept = of_node;
            }
        }
    }

    /// Asks the nodes whose answers are missing. Makes no call while nothing has changed.
    async fn learn(&self, here: &Started) {
        let image = here.core.image();
        let nodes = self.nodes_to_ask(here, &image);
        let Some(peers) = &here.peers else {
            return;
        };
        if nodes.is_empty() {
            return;
        }

        let mut request = vec![VERSION];
        // Texts and numbers always serialise.
        let _ = serde_json::to_writer(&mut request, &self.all(here));
        let request = Bytes::from(request);

        let mut asked = Vec::new();
        for node in nodes {
            let answer = call(peers.clone(), node.id, request.clone());
            asked.push((node, here.core.env.start("mount points", answer)));
        }

        for (node, answer) in asked {
            match answer.await {
                Ok(Ok(body)) => self.take_report(here, node, &body),
                Ok(Err(
                    CallError::NoService
                    | CallError::Rejected {
                        code: UNAVAILABLE, ..
                    },
                )) if is_joining_or_old(&image, node) => {
                    self.0.lock().entry(node.id).or_default();
                }
                _ => {}
            }
        }
    }

    /// Lists the running nodes without a record whose present incarnation has not answered. While some
    /// node is wholly unknown, lists all running nodes, because any of them may have heard of it.
    fn nodes_to_ask<'a>(&self, here: &Started, image: &'a Image) -> Vec<&'a Broker> {
        let mut known = self.0.lock();
        forget_former_nodes(&mut known, here, image);

        let mut nodes = unrecorded_servers(here, image);
        if nodes.iter().all(|node| known.contains_key(&node.id)) {
            nodes.retain(|node| known[&node.id].incarnation < Some(node.incarnation));
        } else {
            nodes = other_servers(here, image);
        }
        nodes.retain(|node| !node.fenced);
        nodes
    }

    fn take_report(&self, here: &Started, node: &Broker, body: &[u8]) {
        let Some(mut report) = Report::decode(body) else {
            return;
        };

        let heard = report.mount_points.take().unwrap_or_else(|| {
            // 0.6.0 sends only tags, which can be compared with the templates of other nodes.
            let all = self.all(here).into_values();
            let candidates = all.flat_map(|of_node| of_node.templates).collect();
            let templates = report.tagged_mount_points(here, &candidates);
            let of_node = NodeMountPoints {
                incarnation: Some(node.incarnation),
                has_others: templates.is_none(),
                templates: templates.unwrap_or_default(),
            };
            BTreeMap::from([(node.id, of_node)])
        });
        self.merge(heard);
    }
}
