//! Carries the requests of all tails to their leaders, over one stream to each leader.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use mainstem_peers::Service;
use mainstem_record::{BrokerId, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::routing::{
    Routing,
    interest::{TailAnswer, TailMessage, decode_tail_answer},
};

/// The maximum number of requests that wait for the stream to a leader.
const REQUESTS_QUEUED_MAX: usize = 1024;

/// The streams to the leaders. A stream is opened by the first request that needs it.
#[derive(Default)]
pub(super) struct LeaderStreams {
    streams: Mutex<HashMap<BrokerId, mpsc::Sender<TailRequest>>>,
}

/// A tail's request to a leader.
struct TailRequest {
    partition: PartitionId,
    from: Offset,
    is_filtered: bool,
    /// Dropped without an answer if the stream has ended.
    reply: oneshot::Sender<Option<TailAnswer>>,
}

// === impl LeaderStreams ===

impl LeaderStreams {
    /// Sends a request over the stream to `leader`. Returns `None` if the stream ends, or if that
    /// node does not lead the partition.
    pub(super) async fn request(
        &self,
        routing: &Arc<Routing>,
        leader: BrokerId,
        partition: PartitionId,
        from: Offset,
        is_filtered: bool,
    ) -> Option<TailAnswer> {
        let (reply, receiver) = oneshot::channel();
        let request = TailRequest {
            partition,
            from,
            is_filtered,
            reply,
        };
        let sender = self.stream(routing, leader);
        sender.send(request).await.ok()?;
        receiver.await.ok().flatten()
    }

    fn stream(&self, routing: &Arc<Routing>, leader: BrokerId) -> mpsc::Sender<TailRequest> {
        let mut streams = self.streams.lock();
        if let Some(sender) = streams.get(&leader).filter(|sender| !sender.is_closed()) {
            return sender.clone();
        }
        let (sender, requests) = mpsc::channel(REQUESTS_QUEUED_MAX);
        streams.insert(leader, sender.clone());
        routing.node.spawn(
            "tails of a leader",
            carry(routing.clone(), leader, requests),
        );
        sender
    }
}

/// Carries requests to one leader and answers back, until the stream ends or the node stops.
async fn carry(routing: Arc<Routing>, leader: BrokerId, mut requests: mpsc::Receiver<TailRequest>) {
    let Some(access) = routing.access() else {
        return;
    };
    let opening = access.peers.open(leader, Service::FETCH, Bytes::new());
    let (sender, mut receiver) = match opening.await {
        Ok(stream) => stream.split(),
        Err(error) => {
            tracing::debug!(%leader, %error, "failed to open fetch stream to leader");
            return;
        }
    };

    let interest = &access.tails.interest;
    let open = Mutex::new(HashMap::new());
    let sending = async {
        let mut feed = None;
        while let Some(request) = requests.recv().await {
            if request.is_filtered {
                let feed = feed.get_or_insert_with(|| interest.feed());
                for update in feed.take_updates(interest) {
                    let message = TailMessage::Update(update);
                    sender.send(message.encode()).await.ok()?;
                }
            }

            let message = TailMessage::Request {
                partition: request.partition,
                from: request.from,
                is_filtered: request.is_filtered,
            };
            open.lock().insert(request.partition, request.reply);
            sender.send(message.encode()).await.ok()?;
        }
        Some(())
    };

    // Answers are received while a send waits. Otherwise a large update and a large answer could
    // each wait for the other side to read.
    let receiving = async {
        while let Some(message) = receiver.recv().await
            && let Some((partition, answer)) = decode_tail_answer(&message)
        {
            let reply = open.lock().remove(&partition);
            if let Some(reply) = reply {
                // A failed send means that the tail no longer waits for the answer.
                let _ = reply.send(answer);
            }
        }
    };

    tokio::select! {
        biased;
        () = routing.node.stop.cancelled() => {}
        _ = sending => {}
        () = receiving => {}
    }
}
