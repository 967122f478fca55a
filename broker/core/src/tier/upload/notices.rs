//! The notices that any node sends to the leader of a tiered partition.
//!
//! ```text
//! TIER_UPLOAD call  version, (partition, 1, key | partition, 2, offset)s   -> nothing
//! ```
//! A lost notice is not resent, because the cause repeats the notice: a reader retries, or a disk
//! stays full.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use mainstem_peers::Service;
use mainstem_record::{BrokerId, Offset, PartitionId};
use mainstem_tier::Key;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::round;
use crate::{
    calls::{Endpoint, Incoming, Reply, malformed},
    codec::{self, Decode, Encode, Reader, Writer, layout},
    leader_of,
    tier::{Tier, Tiering},
};

const VERSION: u8 = 1;

/// The maximum number of unsent notices.
const NOTICES_MAX: usize = 4096;
/// The timeout for a leader's answer.
const CALL_LIMIT: Duration = Duration::from_secs(2);
/// The minimum time between two calls to a leader, unless a round is shorter.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Notice {
    /// The object is corrupt or missing.
    Damaged(Key),
    /// A disk needs the space of the segments that begin at or below the offset.
    Release(Offset),
}

/// The unsent notices.
#[derive(Default)]
pub(super) struct Outbox {
    notices: Mutex<BTreeSet<(PartitionId, Notice)>>,
    wake: Notify,
}

pub(super) fn serve(tiering: &Arc<Tiering>) {
    Endpoint::calls(Arc::downgrade(tiering), reply).serve_on(&tiering.node, Service::TIER_UPLOAD);
}

async fn reply(tiering: Weak<Tiering>, call: Incoming) -> Reply {
    let notices = decode(&call.body).ok_or_else(malformed)?;
    let tiering = tiering.upgrade();
    if let Some(tier) = tiering.as_ref().and_then(|tiering| tiering.tier()) {
        deliver(tier, notices);
    }
    Ok(Bytes::new())
}

/// Sends the notices in the outbox to the partitions' leaders.
pub(super) async fn forward(tiering: Arc<Tiering>, tier: Arc<Tier>) {
    let node = &tiering.node;
    let outbox = &tier.uploads.outbox;
    loop {
        outbox.wake.notified().await;

        let image = node.image();
        let notices = std::mem::take(&mut *outbox.notices.lock());
        let mut by_leader = BTreeMap::<BrokerId, Vec<_>>::new();
        for (id, notice) in notices {
            if let Some(leader) = image
                .partition(id)
                .and_then(|record| leader_of(&image, record))
            {
                by_leader.entry(leader).or_default().push((id, notice));
            }
        }

        deliver(&tier, by_leader.remove(&node.node_id()).unwrap_or_default());
        if let Some(peers) = &node.peers {
            let calls: Vec<_> = by_leader
                .iter()
                .map(|(leader, notices)| {
                    peers.call_when_free(*leader, Service::TIER_UPLOAD, encode(notices), CALL_LIMIT)
                })
                .collect();
            join_all(calls).await;
        }

        node.env
            .sleep_until_tick(PAUSE.min(round(&node.config)))
            .await;
    }
}

fn deliver(tier: &Tier, notices: Vec<(PartitionId, Notice)>) {
    for (id, notice) in notices {
        match (tier.uploads.handle(id), notice) {
            (Some(handle), Notice::Damaged(key)) => handle.suspect(key),
            (Some(handle), Notice::Release(through)) => handle.release(through),
            (None, _) => {}
        }
    }
}

layout! {
    enum Notice {
        1 => Damaged(key),
        2 => Release(through),
    }
}

codec::values! {
    key, writer, reader;
    Key => writer.text(&key.to_string()), Self::parse(reader.text()?);
}

fn encode(notices: &[(PartitionId, Notice)]) -> Bytes {
    codec::encode(VERSION, notices)
}

fn decode(body: &[u8]) -> Option<Vec<(PartitionId, Notice)>> {
    codec::decode(VERSION, body)
}

// === impl Tiering ===

impl Tiering {
    /// Reports that an object is corrupt or missing. The partition's leader then uploads again the
    /// object's segments that brokers still have. The call does not wait, and may be repeated.
    pub(crate) fn report_tier_damage(&self, key: Key) {
        self.notify_uploader(key.partition, Notice::Damaged(key));
    }

    /// Asks the leader to upload and drop the segments of a tiered partition that begin at or below
    /// `through`.
    pub(crate) fn release_local(&self, id: PartitionId, through: Offset) {
        self.notify_uploader(id, Notice::Release(through));
    }

    fn notify_uploader(&self, id: PartitionId, notice: Notice) {
        let Some(outbox) = self.tier().map(|tier| &tier.uploads.outbox) else {
            return;
        };
        let mut notices = outbox.notices.lock();
        if notices.len() < NOTICES_MAX && notices.insert((id, notice)) {
            outbox.wake.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_env::Env;
    use mainstem_peers::golden::{Golden, PARTITION};
    use mainstem_record::{PartitionIndex, TopicId};
    use mainstem_tier::Kind;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn notices_round_trip_and_truncated_ones_are_rejected() {
        let (topic, index) = (TopicId(Uuid::from_u128(1)), PartitionIndex(2));
        let id = PartitionId { topic, index };
        let key = Key::random(&Env::real(), id, 7, Kind::Pack);
        let notices = vec![(id, Notice::Damaged(key)), (id, Notice::Release(Offset(9)))];
        let body = encode(&notices);
        assert_eq!(decode(&body), Some(notices));
        for length in 0..body.len() {
            assert_eq!(decode(&body[..length]), None);
        }
    }

    #[test]
    fn golden_notices() {
        let key = Key {
            partition: PARTITION,
            seq: 7,
            id: Uuid::from_u128(8),
            kind: Kind::Pack,
        };
        let notices = vec![
            (PARTITION, Notice::Damaged(key)),
            (PARTITION, Notice::Release(Offset(9))),
        ];
        let mut golden = Golden::default();
        golden.pin(
            "notices",
            &notices,
            |notices| encode(notices),
            |body| decode(body),
        );
        golden.check(env!("CARGO_MANIFEST_DIR"), "tier_upload");
    }
}
