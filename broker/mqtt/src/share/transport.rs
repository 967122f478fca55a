//! The transport of requests and events. Each node has one stream to each coordinator's node, and
//! within a node the messages go directly from the outbox to the handler. All messages that wait in
//! an outbox are sent together.
//!
//! ```text
//! MQTT_SHARES stream   hello: version, the members' node and its incarnation
//!                      frames: a part of a body, then 1 if the body continues and 0 if not
//! ```

use std::sync::{Arc, Weak};

use bytes::Bytes;
use mainstem_broker_core::{
    Core,
    calls::{Code, Endpoint, Incoming},
    codec::{Reader, Writer},
};
use mainstem_peers::{PeerStream, Service, StreamReceiver, StreamSender};

use super::{
    coordinator::{Coordinator, Peer},
    member::CoordinatorLink,
    members::Members,
    protocol::{self, JoinId, VERSION, Wire},
    records::{read_node, write_node},
};
use crate::limits::{SHARE_FRAME_BYTES, SHARE_PEER_BYTES_MAX};

/// Carries the messages of a link to another node until the stream fails.
pub(super) async fn run_link(members: &Members, link: &Arc<CoordinatorLink>) -> Option<()> {
    let mut hello = Writer::new(VERSION);
    write_node(&mut hello, members.core.me());
    let peers = members.core.access()?.peers();
    let stream = peers.open(link.node, Service::MQTT_SHARES, hello.finish());
    let (sender, receiver) = stream.await.ok()?.split();
    let sending = async {
        loop {
            send(&sender, &link.outbox.next().await).await?;
        }
    };
    let handle = |events| members.handle(link, events);
    tokio::select! {
        biased;
        ended = sending => ended,
        ended = receive(&members.core, receiver, handle) => ended,
    }
}

/// Starts serving the members of other nodes.
pub(super) fn serve(coordinator: &Arc<Coordinator>) {
    Endpoint::no_calls("this service supports only streams")
        .streams(Arc::downgrade(coordinator), accept)
        .serve(&coordinator.core, Service::MQTT_SHARES);
}

async fn accept(coordinator: Weak<Coordinator>, hello: Incoming, stream: PeerStream) {
    let reader = Reader::versioned(&hello.body, VERSION);
    let Some(node) = reader.and_then(|mut reader| read_node(&mut reader)) else {
        return stream.reject(Code::Malformed.with("malformed hello"));
    };
    let Some(coordinator) = coordinator.upgrade() else {
        return;
    };
    let peer = Arc::new(Peer::new(node));
    run_peer(&coordinator, &peer, stream).await;
    peer.lose(&coordinator);
}

async fn run_peer(
    coordinator: &Arc<Coordinator>,
    peer: &Arc<Peer>,
    stream: PeerStream,
) -> Option<()> {
    let (sender, receiver) = stream.split();
    let sending = async {
        loop {
            let events = peer.outbox.next().await;
            send(&sender, &events).await?;
            peer.sent(events.iter().map(|(_, event)| event.bytes()).sum());
        }
    };
    let handle = |requests| coordinator.handle(peer, requests);
    tokio::select! {
        biased;
        () = coordinator.core.stop.cancelled() => None,
        ended = sending => ended,
        ended = receive(&coordinator.core, receiver, handle) => ended,
    }
}

/// Sends messages. A body is split into frames, because a decompressed record may exceed the
/// maximum frame size.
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
    core: &Core,
    mut receiver: StreamReceiver,
    handle: impl Fn(Vec<(JoinId, T)>),
) -> Option<()> {
    // A delivery exceeds the peer's budget by at most one record.
    let bytes_max = 2 * SHARE_PEER_BYTES_MAX + core.config.storage.decompressed_batch_bytes_max;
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
