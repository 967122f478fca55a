//! Keeps a former owner of a link from acting for the link (I-LINK-5).
//!
//! A paused node can wake with records in hand after another node has taken the link over. Three
//! checks keep the former owner from sending or storing these records. Before each write to the
//! remote, the node checks the metadata and the session with the controller. Before each MQTT login
//! the node asks the metadata quorum, because that login would take the remote session away from
//! the new owner. And each local append carries a [`Guard`], which the partition's leader checks. A
//! Kafka remote fences by producer epochs (`kafka/epochs.rs`).

use std::time::Duration;

use mainstem_broker::{Broker, LINK_CLIENT_PREFIX, LinkNode, LinkStore};
use mainstem_broker_core::routing::wire::{Claim, Guard, GuardKind};
use mainstem_record::LeaderEpoch;
use parking_lot::Mutex;

use crate::failure::{Failure, plain};

/// The pause between the checks of a node that may be fenced. The supervisor stops the link if that lasts.
const FENCED_PAUSE: Duration = Duration::from_millis(20);

pub(crate) struct Ownership {
    node: LinkNode,
    store: LinkStore,
    name: String,
    /// This node has led the partition of the link's checkpoint without a break since this epoch.
    since: Mutex<LeaderEpoch>,
}

impl Ownership {
    pub(crate) fn new(broker: &Broker, name: &str, since: LeaderEpoch) -> Self {
        Self {
            node: broker.link_node(),
            store: broker.mqtt().link_store(),
            name: name.to_owned(),
            since: Mutex::new(since),
        }
    }

    /// The present epoch of the checkpoint's partition, if this node's metadata shows no other owner.
    pub(crate) fn epoch(&self) -> Result<LeaderEpoch, Failure> {
        let mut since = self.since.lock();
        let present = self.store.term(&self.name, Some(*since));
        *since = present.ok_or_else(|| Failure::retry("another node has taken the link over"))?;
        Ok(*since)
    }

    /// Whether [`Ownership::check`] would succeed at once.
    pub(crate) fn is_certain(&self) -> bool {
        !self.node.may_be_fenced() && self.epoch().is_ok()
    }

    /// Waits while this node may be fenced, and then fails if the local metadata shows another
    /// owner.
    pub(crate) async fn check(&self) -> Result<(), Failure> {
        while self.node.may_be_fenced() {
            self.node.env().sleep(FENCED_PAUSE).await;
        }
        self.epoch().map(drop)
    }

    /// As [`Ownership::check`], with the newest metadata of the quorum.
    pub(crate) async fn confirm(&self) -> Result<(), Failure> {
        if self.may_move() {
            self.node.newest_image().await.map_err(|error| {
                Failure::retry(plain!(
                    "failed to confirm that this node runs the link: {error}"
                ))
            })?;
        }
        self.check().await
    }

    /// Whether the cluster has another node that could run the link.
    fn may_move(&self) -> bool {
        self.node.image().brokers.len() > 1
    }

    /// The condition of the link's next local appends.
    pub(crate) fn guard(&self) -> Result<Guard, Failure> {
        let claim = Claim {
            term: self.epoch()?.0.cast_unsigned(),
            owner: self.node.me(),
        };
        Ok(Guard {
            client: format!("{LINK_CLIENT_PREFIX}{}", self.name).into(),
            claim: Some(claim),
            kind: GuardKind::Present,
        })
    }
}
