//! Waits until restored topics are served. Left alone, a node would notice the new `store.json` only
//! after its back-off.
//!
//! ```text
//! TIER_RESTORE call   version, the metadata version to wait for (u64)   -> version
//! ```
//! The answer says that the node has applied that version and finds the store up.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use mainstem_env::BoxFuture;
use mainstem_peers::{Handler, PeerIdentity, Rejection, Service};
use mainstem_record::{BrokerId, PartitionId, TopicId};

use super::{Restore, rejected};
use crate::{
    codec::{Reader, Writer},
    core::Core,
    security::AdminError,
    topics::partition_ids,
};

/// The version of both bodies.
const VERSION: u8 = 1;
/// The code of a body that cannot be read.
const MALFORMED: u16 = 1;
/// The code of a node that is behind, or cannot use the store.
const NOT_READY: u16 = 2;

/// How long a node is given to apply the restore, and then as long again to check the store.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long each partition is given to get a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const LEADER_PAUSE: Duration = Duration::from_millis(50);

/// Serves [`Service::TIER_RESTORE`].
struct Checks(Weak<Core>);

/// Lets other nodes ask this one to check the store.
pub(in crate::tier) fn answer_peers(core: &Arc<Core>) {
    if let Some(access) = core.access() {
        let checks = Arc::new(Checks(Arc::downgrade(core)));
        access.peers().serve(Service::TIER_RESTORE, checks);
    }
}

// === impl Restore ===

impl Restore {
    pub(super) async fn wait_until_served(&self, topics: &[TopicId]) -> Result<(), AdminError> {
        let image = self.core.image();
        let topics = topics.iter().filter_map(|id| image.topic_by_id(*id));
        let partitions = topics.flat_map(|topic| {
            let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
            partition_ids(topic.id, 0..count)
        });
        let partitions: Vec<PartitionId> = partitions.collect();
        self.begin_step("waiting for leaders", partitions.len());
        let live = image.brokers.values().filter(|it| !it.fenced && !it.lost);
        let others = live.filter(|node| node.id != self.core.node_id());
        let asked: Vec<_> = others.map(|it| self.ask(it.id, image.version)).collect();
        join_all(asked).await;
        for id in partitions {
            let led = async {
                while self.core.leader_ends(id).await.is_err() {
                    self.core.env.sleep(LEADER_PAUSE).await;
                }
            };
            if self.core.env.timeout(LEADER_TIMEOUT, led).await.is_err() {
                let name = image.partition_name(id);
                return Err(rejected(format!("partition {name} has no leader yet")));
            }
            self.count_done();
        }
        Ok(())
    }

    async fn ask(&self, node: BrokerId, version: u64) {
        let Some(access) = self.core.access() else {
            return;
        };
        let mut body = Writer::new(VERSION);
        body.u64(version);
        let peers = access.peers();
        let call = peers.call(node, Service::TIER_RESTORE, body.finish(), 2 * NODE_TIMEOUT);
        if let Err(error) = call.await {
            self.warn(format!("node {node} does not read the store yet: {error}"));
        }
    }
}

// === impl Checks ===

impl Checks {
    async fn check(&self, body: Bytes) -> Result<Bytes, Rejection> {
        let rejection = |code, text: &str| Rejection {
            code,
            text: text.to_owned(),
        };
        let mut reader = Reader::new(&body);
        let known = reader.u8().filter(|version| *version == VERSION);
        let version = known.and_then(|_| reader.u64());
        let version = version.ok_or_else(|| rejection(MALFORMED, "malformed request body"))?;
        let stopping = || rejection(NOT_READY, "the node is stopping");
        let core = self.0.upgrade().ok_or_else(stopping)?;
        if !core.has_applied(version, NODE_TIMEOUT).await {
            return Err(rejection(NOT_READY, "its metadata is behind"));
        }
        match core.tier().ok_or_else(stopping)?.check().await {
            Ok(()) => Ok(Writer::new(VERSION).finish()),
            Err(down) => Err(rejection(NOT_READY, &down.to_string())),
        }
    }
}

impl Handler for Checks {
    fn call<'a>(
        &'a self,
        _from: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        Box::pin(self.check(body))
    }
}
