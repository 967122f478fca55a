//! The mount points of all nodes, which confine a token's rules at the admin listener.
//!
//! The admin listener has no mount point, and a device's token is valid at every node. So a node
//! must know the mount points of the others, also while they are down. Each node records its own in
//! the metadata.
//!
//! The nodes also ask each other, which covers a node that has no record yet. Mount points cannot
//! change while a node runs, so each incarnation is asked only until it has answered. Both bodies of
//! the call carry all that the sender has heard, which tells a restarted node about the nodes that
//! are down.
//!
//! A gateway's record stays after the gateway has left, while it has a template that no present
//! node has. A node also records what it has heard of nodes without a record. A broker that is down,
//! and of which nothing is known, fails closed: no Allow of a token counts, and each Deny covers all
//! topics.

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
use mainstem_metadata::{Broker, Command, Image};
use mainstem_peers::{CallError, Peers, Service};
use mainstem_record::{BrokerId, Incarnation};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::record::record_mount_points;
use super::{PERIOD, UNAVAILABLE, VERSION, report::Report};
use crate::{Admin, Started, health::ANSWER_WAIT};

/// The pause between two checks whether this node has started.
const START_PAUSE: Duration = Duration::from_millis(10);

/// Stands in the metadata for a mount point of 0.6.0 whose template is unknown. No template has a `#`.
const UNKNOWN_TEMPLATE: &str = "#";

pub(super) type MountPointsByNode = BTreeMap<BrokerId, NodeMountPoints>;

/// The mount points of one node's MQTT listeners.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct NodeMountPoints {
    /// The incarnation that has these mount points. `None` if the node is only presumed to have
    /// none, because it is joining.
    incarnation: Option<Incarnation>,
    templates: BTreeSet<String>,
    /// True if the node may have a mount point that `templates` lacks. A node of 0.8.0 requires
    /// the key, and may pass on such an entry that it has heard from an older release.
    has_others: bool,
}

/// The latest mount points that this node has heard of.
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

/// Lists the recorded mount points of the other nodes that serve clients, and of former gateways.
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

/// Keeps only the entries of the other nodes that serve clients, and those of former gateways with a
/// mount point that no present node has.
///
/// A gateway leaves the cluster when it stops. If its mount points stopped counting, an outage of
/// those gateways would lift the limits of their devices' tokens.
fn forget_former_nodes(known: &mut MountPointsByNode, here: &Started, image: &Image) {
    let servers = other_servers(here, image);

    let mut present = own_templates(&here.config);
    for node in &servers {
        let heard = known.get(&node.id).map(|entry| &entry.templates);
        let templates = image.mount_points.get(&node.id).or(heard);
        present.extend(templates.into_iter().flatten().cloned());
    }

    known.retain(|id, entry| {
        if image.brokers.contains_key(id) {
            return servers.iter().any(|node| node.id == *id);
        }
        entry.has_others || !entry.templates.is_subset(&present)
    });
}

/// Whether a node that does not serve the call may count as having no mount point. A joining node
/// has never served a client.
fn is_joining(image: &Image, node: &Broker) -> bool {
    let is_first_start = node.incarnation.0 == image.incarnation_floor.saturating_add(1);
    node.roles.gateway || is_first_start
}

/// Whether a node that is down, and of which nothing is known, may count as having no mount point in
/// a cluster where no other node has one. Every node that has served clients has a record, unless it
/// has been down since the feature level was below 7. Such a broker may be in its first incarnation.
fn may_be_presumed_plain(node: &Broker) -> bool {
    node.fenced && (node.lost || node.roles.gateway)
}

async fn call(peers: Peers, node: BrokerId, request: Bytes) -> Result<Bytes, CallError> {
    peers
        .call_when_free(node, Service::SETTINGS, request, ANSWER_WAIT)
        .await
}

/// Learns the mount points of the other nodes before a request needs them, until the node stops.
pub(super) async fn follow(env: Env, admin: Weak<Admin>) {
    let mut reported = BTreeSet::new();

    while let Some(admin) = admin.upgrade() {
        let Ok(here) = admin.node() else {
            drop(admin);
            env.sleep(START_PAUSE).await;
            continue;
        };
        let has_token_rules = here.config.security.jwt_acl_claim.is_some();
        if here.core.stop.is_cancelled() || !has_token_rules {
            return;
        }

        admin.mount_points.learn(here).await;
        admin.mount_points.record_heard(here).await;
        report_former_gateways(&here.core.image(), &mut reported);
        drop(admin);

        env.sleep(PERIOD).await;
    }
}

/// Logs each former gateway whose mount points still count, because nothing else shows its id.
fn report_former_gateways(image: &Image, reported: &mut BTreeSet<BrokerId>) {
    let former: BTreeSet<BrokerId> = image
        .mount_points
        .keys()
        .copied()
        .filter(|node| !image.brokers.contains_key(node))
        .collect();

    for node in former.difference(reported) {
        tracing::info!(%node, "the mount points of a gateway that has left still confine tokens");
    }
    *reported = former;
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
        if caller
            .login_rights
            .as_ref()
            .is_none_or(|rights| rights.rules.is_empty())
        {
            return Ok(None);
        }

        self.learn(here).await;

        let image = here.core.image();
        let mut templates = own_templates(&here.config);
        templates.extend(recorded_templates(here, &image));

        let mut has_others = templates.remove(UNKNOWN_TEMPLATE);
        let mut unknown = other_servers(here, &image);
        unknown.retain(|node| !image.mount_points.contains_key(&node.id));
        {
            let mut known = self.0.lock();
            forget_former_nodes(&mut known, here, &image);
            for of_node in known.values() {
                templates.extend(of_node.templates.iter().cloned());
                has_others |= of_node.has_others;
            }
            unknown.retain(|node| !known.contains_key(&node.id));
        }

        if templates.is_empty() && !has_others {
            unknown.retain(|node| !may_be_presumed_plain(node));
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
            // A complete list replaces one that may lack a mount point.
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
                Ok(Ok(body)) => self.take_report(&body),
                Ok(Err(
                    CallError::NoService
                    | CallError::Rejected {
                        code: UNAVAILABLE, ..
                    },
                )) if is_joining(&image, node) => {
                    self.0.lock().entry(node.id).or_default();
                }
                _ => {}
            }
        }
    }

    /// Records the mount points that this node has heard of, and that the metadata lacks. A failed
    /// proposal is repeated in the next round.
    async fn record_heard(&self, here: &Started) {
        let image = here.core.image();
        let heard = self.0.lock().clone();

        for (node, of_node) in heard {
            let mut templates = of_node.templates;
            if of_node.has_others {
                templates.insert(UNKNOWN_TEMPLATE.to_owned());
            }
            if templates.is_empty() || image.mount_points.contains_key(&node) {
                continue;
            }

            let command = Command::AddHeardMountPoints { node, templates };
            if let Err(error) = here.metadata.propose(command).await {
                tracing::info!(%node, reason = %error, "waiting to record the mount points");
            }
        }
    }

    /// Lists the running nodes whose present incarnation has not answered. While some node is wholly
    /// unknown, lists all running nodes, because any of them may have heard of that node.
    fn nodes_to_ask<'a>(&self, here: &Started, image: &'a Image) -> Vec<&'a Broker> {
        let mut known = self.0.lock();
        forget_former_nodes(&mut known, here, image);

        let mut nodes = other_servers(here, image);
        let is_known = |id| known.contains_key(id) || image.mount_points.contains_key(id);
        if nodes.iter().all(|node| is_known(&node.id)) {
            nodes.retain(|node| {
                let answered = known.get(&node.id).and_then(|entry| entry.incarnation);
                answered < Some(node.incarnation)
            });
        }
        nodes.retain(|node| !node.fenced);
        nodes
    }

    fn take_report(&self, body: &[u8]) {
        if let Some(heard) = Report::decode(body).and_then(|report| report.mount_points) {
            self.merge(heard);
        }
    }
}
