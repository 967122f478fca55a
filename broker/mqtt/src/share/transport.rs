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
    codec,
};
use mainstem_peers::{PeerStream, Service, StreamReceiver, StreamSender};
use mainstem_record::Member;

use super::{
    coordinator::{Coordinator, Peer},
    member::CoordinatorLink,
    members::Members,
    protocol::{self, JoinId, VERSION, Wire},
};
use crate::limits::{SHARE_FRAME_BYTES, SHARE_PEER_BYTES_MAX};

fn encode_hello(node: &Member) -> Bytes {
    codec::encode(VERSION, node)
}

fn decode_hello(body: &Bytes) -> Option<Member> {
    codec::decode(VERSION, body)
}

/// Sends the requests of this node's shared subscription members to a coordinator node and receives
/// its events, until the stream fails.
pub(super) async fn run_link(members: &Members, link: &Arc<CoordinatorLink>) -> Option<()> {
    let hello = encode_hello(&members.core.me());
    let peers = members.core.routing.access()?.peers();
    let stream = peers.open(link.node, Service::MQTT_SHARES, hello);
    let (sender, receiver) = stream.await.ok()?.split();
    let sending = async {
        loop {
            let requests = link.outbox.next().await;
            send(&sender, &requests).await?;
        }
    };
    let handle = |events| members.handle(link, events);
    tokio::select! {
        biased;
        ended = sending => ended,
        ended = receive(&members.core, receiver, handle) => ended,
    }
}

/// Starts accepting the streams of other nodes whose sessions are members of this node's shared
/// subscriptions.
pub(super) fn serve(coordinator: &Arc<Coordinator>) {
    Endpoint::no_calls("this service supports only streams")
        .streams(Arc::downgrade(coordinator), accept)
        .serve(&coordinator.core, Service::MQTT_SHARES);
}

async fn accept(coordinator: Weak<Coordinator>, hello: Incoming, stream: PeerStream) {
    let Some(node) = decode_hello(&hello.body) else {
        return stream.reject(Code::Malformed.with("malformed hello"));
    };
    let Some(coordinator) = coordinator.upgrade() else {
        return;
    };
    let peer = Arc::new(Peer::new(node, &coordinator.delivery.memory));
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

/// Sends shared subscription requests or events over a stream between nodes. A body is split into
/// frames, because a decompressed record may exceed the maximum frame size.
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

/// Receives shared subscription requests or events from a stream between nodes and passes them to
/// `handle`, until the stream ends or a body is malformed.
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
            tracing::warn!(
                "closed a shared subscription stream with a malformed or oversized message"
            );
            return None;
        };
        handle(messages);
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::Golden;
    use mainstem_record::{BrokerId, Incarnation};

    use super::*;

    #[test]
    fn golden_share_hello() {
        let node = Member::new(BrokerId(2), Incarnation(3));
        let mut golden = Golden::default();
        golden.pin("hello", &node, encode_hello, decode_hello);
        golden.check(env!("CARGO_MANIFEST_DIR"), "share_hello");
    }
}
