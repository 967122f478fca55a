//! Asks another node to check the store.
//!
//! ```text
//! TIER_CHECK call   version, the metadata version to wait for (u64), a key or empty text   -> version
//! ```
//! An answer means that the node has applied that version, finds the store up, and finds the object
//! in the store.

use std::{
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use mainstem_metadata::{Broker, Image};
use mainstem_peers::{CallError, Service};
use mainstem_record::BrokerId;
use mainstem_tier::Key;

use super::{Tier, Tiering};
use crate::{
    calls::{Code, Endpoint, Incoming, Reply, malformed},
    codec,
};

/// The version of both bodies.
const VERSION: u8 = 1;

/// The time that a node gets to apply the metadata, and then again to check the store.
const NODE_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why another node has not confirmed the store.
#[derive(Debug, thiserror::Error)]
pub(super) enum TierCheckError {
    #[error("this node has no peers")]
    NoPeers,
    #[error(transparent)]
    Call(#[from] CallError),
}

/// The reason why the store may be visible to this node only.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnsharedStore {
    #[error("no other node is up")]
    NoOtherNode,
    /// The failure of the last node that was asked.
    #[error("node {node}: {error}")]
    Unconfirmed {
        node: BrokerId,
        error: TierCheckError,
    },
}

/// Lets other nodes ask this one to check the store.
pub(super) fn serve(tiering: &Arc<Tiering>) {
    Endpoint::calls(Arc::downgrade(tiering), reply).serve_on(&tiering.node, Service::TIER_CHECK);
}

/// Returns the other nodes that are up.
pub(super) fn live_others<'a>(tiering: &Tiering, image: &'a Image) -> Vec<&'a Broker> {
    let live = image
        .brokers
        .values()
        .filter(|node| !node.fenced && !node.lost);
    live.filter(|node| node.id != tiering.node.node_id())
        .collect()
}

/// Asks `node` to apply the metadata up to `version`, check the store, and look for `key` in the
/// store.
pub(super) async fn ask(
    tiering: &Tiering,
    node: BrokerId,
    version: u64,
    key: Option<Key>,
) -> Result<(), TierCheckError> {
    let peers = tiering.node.peers.as_ref().ok_or(TierCheckError::NoPeers)?;
    let call = peers.call(
        node,
        Service::TIER_CHECK,
        encode(version, key),
        2 * NODE_TIMEOUT,
    );
    call.await?;
    Ok(())
}

// === impl Tier ===

impl Tier {
    /// Fails until another node has found an object that this node sees, such as `key`. A store on
    /// this node's own disk must not replace the replicas of a segment.
    pub(super) async fn confirm_shared(
        &self,
        tiering: &Tiering,
        key: Key,
    ) -> Result<(), UnsharedStore> {
        if self.is_shared.load(Ordering::Relaxed) {
            return Ok(());
        }

        let image = tiering.node.image();
        let mut why = UnsharedStore::NoOtherNode;
        let mut others = live_others(tiering, &image);
        // A gateway may run on the same host as this node, and share the disk.
        others.retain(|node| !node.roles.gateway);

        for node in others {
            match ask(tiering, node.id, image.version, Some(key)).await {
                Ok(()) => {
                    self.is_shared.store(true, Ordering::Relaxed);
                    return Ok(());
                }
                Err(error) => {
                    why = UnsharedStore::Unconfirmed {
                        node: node.id,
                        error,
                    }
                }
            }
        }

        Err(why)
    }
}

async fn reply(tiering: Weak<Tiering>, call: Incoming) -> Reply {
    let (version, key) = decode(&call.body).ok_or_else(malformed)?;
    let stopping = || Code::NotReady.with("the node is stopping");
    let tiering = tiering.upgrade().ok_or_else(stopping)?;
    if !tiering.node.has_applied(version, NODE_TIMEOUT).await {
        return Err(Code::NotReady.with("its metadata is behind"));
    }
    let tier = tiering.tier().ok_or_else(stopping)?;
    let checked = tier.check().await;
    checked.map_err(|down| Code::NotReady.with(&down.to_string()))?;
    if let Some(key) = key {
        let found = tier.unchecked_store().get(&key.to_string(), 0..1).await;
        found.map_err(|error| Code::NotReady.with(&format!("{key}: {error}")))?;
    }
    Ok(codec::encode(VERSION, &()))
}

fn encode(version: u64, key: Option<Key>) -> Bytes {
    let key = key.map(|key| key.to_string()).unwrap_or_default();
    codec::encode(VERSION, &(version, key))
}

fn decode(body: &[u8]) -> Option<(u64, Option<Key>)> {
    match codec::decode::<(u64, &str)>(VERSION, body)? {
        (version, "") => Some((version, None)),
        (version, key) => Some((version, Some(Key::parse(key)?))),
    }
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::{Golden, PARTITION};

    use super::*;

    #[test]
    fn golden_tier_check() {
        let encode = |call: &(u64, Option<Key>)| encode(call.0, call.1);
        let key = Key {
            partition: PARTITION,
            seq: 7,
            id: uuid::Uuid::from_u128(8),
            kind: mainstem_tier::Kind::Pack,
        };
        let mut golden = Golden::default();
        for key in [None, Some(key)] {
            golden.pin("call", &(2, key), encode, |body| decode(body));
        }
        golden.check(env!("CARGO_MANIFEST_DIR"), "tier_check");
    }
}
