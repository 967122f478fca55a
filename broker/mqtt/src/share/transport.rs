//! How requests and events travel: over one stream from each node to each coordinator's node, or from
//! outbox to handler within a node. Whatever waits in an outbox is sent together.
//!
//! ```text
//! MQTT_SHARES stream   hello: version, the members' node and its incarnation
//!                      frames: a part of a body, then 1 if the body continues and 0 if not
//! ```

use std::sync::{Arc, Weak};

use bytes::Bytes;
use mainstem_broker_core::{
    calls::{Code, Endpoint, Incoming},
    codec::{Reader, Writer},
};
use mainstem_peers::{PeerStream, Service, StreamReceiver, StreamSender};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    coordinator::Peer,
    members::Link,
    protocol::{self, JoinId, VERSION, Wire},
    records::{read_node, write_node},
};
use crate::{
    hub::Hub,
    limits::{SHARE_FRAME_BYTES, SHARE_PEER_BYTES_MAX},
};

/// Messages that wait to be sent. Credit and [`SHARE_PEER_BYTES_MAX`] bound them.
pub(super) struct Outbox<T> {
    pub(super) waiting: Mutex<Vec<(JoinId, T)>>,
    filled: Notify,
}

// === impl Outbox ===

impl<T> Outbox<T> {
    pub(super) fn new() -> Self {
        Self {
            waiting: Mutex::default(),
            filled: Notify::new(),
        }
    }

    pub(super) fn push(&self, id: JoinId, message: T) {
        self.waiting.lock().push((id, message));
        self.filled.notify_one();
    }

    fn take(&self) -> Vec<(JoinId, T)> {
        std::mem::take(&mut self.waiting.lock())
    }

    async fn next(&self) -> Vec<(JoinId, T)> {
        self.filled.notified().await;
        self.take()
    }
}

/// Carries the messages between this node's members and its own groups.
pub(super) async fn run_local(hub: &Arc<Hub>) {
    let shares = &hub.shares;
    let (link, peer) = (&shares.members.local, &shares.coordinator.local);
    loop {
        tokio::select! {
            biased;
            () = link.outbox.filled.notified() => {}
            () = peer.outbox.filled.notified() => {}
        }
        #[cfg(test)]
        let _transit = shares.transit.lock().await;
        flush_local(hub);
        let events = peer.outbox.take();
        let bytes = events.iter().map(|(_, event)| event.bytes()).sum();
        shares.members.handle(hub, link, events);
        peer.sent(bytes);
        tokio::task::yield_now().await;
    }
}

/// Gives the waiting requests of this node's members to its own groups.
pub(super) fn flush_local(hub: &Arc<Hub>) {
    let (members, coordinator) = (&hub.shares.members, &hub.shares.coordinator);
    // Two callers must not reorder the requests.
    let _order = members.local_order.lock();
    coordinator.handle(hub, &coordinator.local, members.local.outbox.take());
}

/// Carries the messages of a link to another node until its stream fails.
pub(super) async fn run_link(hub: &Arc<Hub>, link: &Arc<Link>) -> Option<()> {
    let mut hello = Writer::new(VERSION);
    write_node(&mut hello, hub.core.me());
    let peers = hub.core.access()?.peers();
    let stream = peers.open(link.node, Service::MQTT_SHARES, hello.finish());
    let (sender, receiver) = stream.await.ok()?.split();
    let sending = async {
        loop {
            send(&sender, &link.outbox.next().await).await?;
        }
    };
    let handle = |events| hub.shares.members.handle(hub, link, events);
    tokio::select! {
        biased;
        ended = sending => ended,
        ended = receive(hub, receiver, handle) => ended,
    }
}

/// Serves the members of other nodes from here on.
pub(super) fn serve(hub: &Arc<Hub>) {
    Endpoint::no_calls("this service supports only streams")
        .streams(Arc::downgrade(hub), accept)
        .serve(&hub.core, Service::MQTT_SHARES);
}

async fn accept(hub: Weak<Hub>, hello: Incoming, stream: PeerStream) {
    let reader = Reader::versioned(&hello.body, VERSION);
    let Some(node) = reader.and_then(|mut reader| read_node(&mut reader)) else {
        return stream.reject(Code::Malformed.with("malformed hello"));
    };
    let Some(hub) = hub.upgrade() else { return };
    let peer = Arc::new(Peer::new(node));
    run_peer(&hub, &peer, stream).await;
    peer.lose(&hub);
}

async fn run_peer(hub: &Arc<Hub>, peer: &Arc<Peer>, stream: PeerStream) -> Option<()> {
    let (sender, receiver) = stream.split();
    let sending = async {
        loop {
            let events = peer.outbox.next().await;
            send(&sender, &events).await?;
            peer.sent(events.iter().map(|(_, event)| event.bytes()).sum());
        }
    };
    let handle = |requests| hub.shares.coordinator.handle(hub, peer, requests);
    tokio::select! {
        biased;
        () = hub.core.stop.cancelled() => None,
        ended = sending => ended,
        ended = receive(hub, receiver, handle) => ended,
    }
}

/// A body is cut into frames, because a decompressed record may be larger than a frame can be.
async fn send<T: Wire + Sync>(sender: &StreamSender, messages: &[(JoinId, T)]) -> Option<()> {
    let mut messages = messages.iter();
    while messages.len() > 0 {
        let mut body = protocol::encode(&mut messages, SHARE_FRAME_BYTES);
        while !body.is_empty() {
            let part = body.split_to(body.len().min(2 * SHARE_FRAME_BYTES));
            let frame = [&part[..], &[u8::from(!body.is_empty())]].concat();
            sender.send(Bytes::from(frame)).await.ok()?;
        }
    }
    Some(())
}

/// Gives the messages of each body to `handle`, until the stream ends or a body is malformed.
async fn receive<T: Wire>(
    hub: &Hub,
    mut receiver: StreamReceiver,
    handle: impl Fn(Vec<(JoinId, T)>),
) -> Option<()> {
    // A delivery exceeds the budget of its peer by at most one record.
    let bytes_max = 2 * SHARE_PEER_BYTES_MAX + hub.core.config.storage.decompressed_batch_bytes_max;
    let mut begun = Vec::new();
    loop {
        let frame = receiver.recv().await?;
        let messages = match frame.split_last() {
            Some((0, part)) if begun.is_empty() => protocol::decode(part),
            Some((continues @ (0 | 1), part)) if begun.len() + part.len() <= bytes_max => {
                begun.extend_from_slice(part);
                if *continues == 1 {
                    continue;
                }
                protocol::decode(&std::mem::take(&mut begun))
            }
            _ => None,
        };
        let Some(messages) = messages else {
            tracing::warn!("closed a share group stream with a malformed or oversized message");
            return None;
        };
        handle(messages);
        tokio::task::yield_now().await;
    }
}
