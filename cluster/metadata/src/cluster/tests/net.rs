//! A network in memory, and nodes on it that can be killed and cut off.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env};
use mainstem_record::BrokerId;
use parking_lot::Mutex;
use uuid::Uuid;

use super::PATIENCE;
use crate::{
    FeatureLevel, Metadata, MetadataError, MetadataOptions, StoreKind,
    cluster::ClusterOptions,
    store::MemoryDisk,
    transport::{CallError, Handler, PeerName, Purpose, Transport},
};

/// The network: who listens where, and who cannot reach whom.
#[derive(Clone, Default)]
pub(super) struct Net(Arc<Mutex<Wires>>);

#[derive(Default)]
struct Wires {
    listeners: BTreeMap<String, (PeerName, Option<Arc<dyn Handler>>)>,
    /// Addresses that reach nobody and are reached by nobody.
    cut: BTreeSet<String>,
    /// Addresses whose answers report no feature level, as those of the first release. A blank
    /// node still reports its level, so that it can bootstrap a cluster.
    outdated: BTreeSet<String>,
    /// Names that lead to the listener of another address.
    misdirected: BTreeMap<String, String>,
    /// Every address that any node was ever given for a peer.
    dialled: BTreeSet<(BrokerId, String)>,
    /// The node to which an append with entries takes [`THIN_TRANSIT`].
    behind_thin_line: Option<BrokerId>,
    /// The purposes of the calls to addresses that were cut off.
    undelivered: Vec<Purpose>,
}

/// The time of a transfer that makes progress all along, and outlasts the timeout of an append.
const THIN_TRANSIT: Duration = Duration::from_millis(1200);

/// One node's connections.
struct Wire {
    net: Net,
    env: Env,
    address: String,
    name: PeerName,
    addresses: Mutex<BTreeMap<BrokerId, String>>,
}

/// What a test knows of a node: enough to start it again.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) directory: u128,
    pub(super) address: String,
    pub(super) seeds: Vec<String>,
    pub(super) controller: bool,
    pub(super) disk: MemoryDisk,
    pub(super) feature_level_max: Option<FeatureLevel>,
}

// === impl Net ===

impl Net {
    pub(super) fn cut(&self, node: &Node) {
        self.0.lock().cut.insert(node.address.clone());
    }

    pub(super) fn set_outdated(&self, nodes: &[Node]) {
        self.0.lock().outdated = nodes.iter().map(|node| node.address.clone()).collect();
    }

    pub(super) fn misdirect(&self, name: &str, to: &str) {
        let mut wires = self.0.lock();
        wires.misdirected.insert(name.to_owned(), to.to_owned());
    }

    pub(super) fn narrow(&self, node: BrokerId) {
        self.0.lock().behind_thin_line = Some(node);
    }

    pub(super) fn dialled(&self) -> BTreeSet<(BrokerId, String)> {
        self.0.lock().dialled.clone()
    }

    pub(super) fn undelivered(&self, purpose: Purpose) -> usize {
        let wires = self.0.lock();
        wires
            .undelivered
            .iter()
            .filter(|one| **one == purpose)
            .count()
    }

    pub(super) fn heal(&self) {
        let mut wires = self.0.lock();
        wires.cut.clear();
        wires.misdirected.clear();
    }

    /// As if its process was killed: nobody listens, and what it says reaches nobody.
    pub(super) async fn kill(&self, node: &Node, metadata: Metadata) -> Node {
        self.cut(node);
        let disk = node.disk.copy();
        self.0.lock().listeners.remove(&node.address);
        metadata.close().await.expect("close");
        self.0.lock().cut.remove(&node.address);
        Node {
            disk,
            ..node.clone()
        }
    }

    pub(super) async fn start(&self, node: &Node) -> Result<Metadata, MetadataError> {
        let env = Env::real();
        let name = PeerName {
            node: BrokerId(i32::try_from(node.id).expect("small")),
            directory_id: Uuid::from_u128(node.directory),
        };
        self.0
            .lock()
            .listeners
            .insert(node.address.clone(), (name, None));
        let transport = Arc::new(Wire {
            net: self.clone(),
            env: env.clone(),
            address: node.address.clone(),
            name,
            addresses: Mutex::default(),
        });
        let options = MetadataOptions {
            dir: PathBuf::new(),
            node_id: node.id,
            store: StoreKind::Kept(node.disk.clone()),
            feature_level_max: node.feature_level_max,
        };
        let cluster = ClusterOptions {
            transport,
            seeds: node.seeds.clone(),
            address: node.address.clone(),
            directory_id: name.directory_id,
            controller: node.controller,
            gateways: Default::default(),
        };
        let started = Metadata::start_in_cluster(env.clone(), options, cluster);
        env.timeout(PATIENCE, started).await.expect("in time")
    }

    pub(super) async fn start_all(&self, nodes: &[Node]) -> Vec<Metadata> {
        let starting: Vec<_> = nodes
            .iter()
            .map(|node| {
                let (net, node) = (self.clone(), node.clone());
                Env::real().start("node", async move { net.start(&node).await })
            })
            .collect();
        let mut started = Vec::new();
        for node in starting {
            started.push(node.await.expect("runs").expect("start"));
        }
        started
    }

    /// Who answers at an address.
    pub(super) fn at(&self, address: &str) -> Arc<dyn Handler> {
        let handler = self.0.lock().listeners[address].1.clone();
        handler.expect("it listens")
    }
}

// === impl Wire ===

impl Wire {
    async fn send(
        &self,
        address: &str,
        expected: Option<BrokerId>,
        body: Bytes,
    ) -> Result<Bytes, CallError> {
        let handler = {
            let wires = self.net.0.lock();
            if wires.cut.contains(address) || wires.cut.contains(&self.address) {
                return Err(CallError::Unreachable("cut".to_owned()));
            }
            let led_to = wires.misdirected.get(address);
            match wires.listeners.get(led_to.map_or(address, String::as_str)) {
                Some((name, _)) if expected.is_some_and(|node| node != name.node) => {
                    return Err(CallError::Unreachable("node id mismatch".to_owned()));
                }
                Some((name, _)) if *name == self.name => return Err(CallError::Myself),
                Some((_, Some(handler))) => Arc::clone(handler),
                _ => return Err(CallError::Unreachable("nobody listens".to_owned())),
            }
        };
        let answer = handler.call(self.name, body).await;
        let wires = self.net.0.lock();
        if wires.cut.contains(address) || wires.cut.contains(&self.address) {
            return Err(CallError::OutcomeUnknown);
        }
        let answer = answer.map_err(CallError::Rejected)?;
        let is_blank = String::from_utf8_lossy(&answer).contains("\"Blank\"");
        if !wires.outdated.contains(address) || is_blank {
            return Ok(answer);
        }
        let level = format!(",\"feature_level\":{}", FeatureLevel::LATEST);
        Ok(String::from_utf8_lossy(&answer).replace(&level, "").into())
    }
}

impl Transport for Wire {
    fn call(
        &self,
        to: BrokerId,
        purpose: Purpose,
        body: Bytes,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Bytes, CallError>> {
        let address = self.addresses.lock().get(&to).cloned();
        Box::pin(async move {
            let Some(address) = address else {
                return Err(CallError::Unreachable("no address".to_owned()));
            };
            let is_cut = self.net.0.lock().cut.contains(&address);
            if is_cut {
                self.net.0.lock().undelivered.push(purpose);
            }
            let is_thin = self.net.0.lock().behind_thin_line == Some(to);
            if is_thin && String::from_utf8_lossy(&body).contains("\"entries\":[{") {
                self.env.sleep(THIN_TRANSIT).await;
            }
            let sent = self.send(&address, Some(to), body);
            let answer = self.env.timeout(limit, sent).await;
            answer.unwrap_or(Err(CallError::OutcomeUnknown))
        })
    }

    fn ask<'a>(
        &'a self,
        address: &'a str,
        _purpose: Purpose,
        body: Bytes,
        limit: Duration,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let answer = self
                .env
                .timeout(limit, self.send(address, None, body))
                .await;
            answer.unwrap_or(Err(CallError::OutcomeUnknown))
        })
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        if let Some(listener) = self.net.0.lock().listeners.get_mut(&self.address) {
            listener.1 = Some(handler);
        }
    }

    fn set_cluster_id(&self, _cluster_id: &str) {}

    fn set_addresses(&self, addresses: BTreeMap<BrokerId, String>) {
        self.net.0.lock().dialled.extend(addresses.clone());
        *self.addresses.lock() = addresses;
    }
}
