//! The leader's side of replication, which serves the followers' streams.

mod inbox;
mod sender;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env};
use mainstem_log::Moved;
use mainstem_peers::{Handler, PeerIdentity, PeerStream, Rejection};
use mainstem_record::{BrokerId, Member, PartitionId};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::{inbox::Inbox, sender::Sender};
use super::{Replicas, StreamOptions, metrics::Metrics};
use crate::{throttle::Throttle, wire::FollowerHello};

/// The rejection code for a hello that names another incarnation of this node.
pub(super) const WRONG_INCARNATION: u16 = 1;
/// The rejection code for a hello whose follower is not the connected node.
const NOT_YOU: u16 = 2;
/// The rejection code for a malformed message.
const MALFORMED: u16 = 3;

/// Serves followers.
pub(super) struct Leaders<R> {
    env: Env,
    replicas: R,
    metrics: Metrics,
    throttle: Arc<Throttle>,
    open: Mutex<OpenStreams>,
}

/// The open streams. Each follower has at most one, the newest.
#[derive(Default)]
struct OpenStreams {
    next_number: u64,
    streams: BTreeMap<BrokerId, OpenStream>,
}

struct OpenStream {
    number: u64,
    /// The partitions whose local state has changed.
    changed: Arc<Moved>,
    /// Cancelled when the follower opens another stream.
    replaced: CancellationToken,
}

/// A guard that unregisters a stream when the stream ends.
struct StreamRegistration<'a, R> {
    leaders: &'a Leaders<R>,
    follower: BrokerId,
    number: u64,
}

// === impl Leaders ===

impl<R: Replicas> Leaders<R> {
    pub(super) fn new(env: &Env, replicas: &R, options: StreamOptions, metrics: &Metrics) -> Self {
        Self {
            env: env.clone(),
            replicas: replicas.clone(),
            metrics: metrics.clone(),
            throttle: Arc::new(Throttle::new(env, options.catch_up_rate)),
            open: Mutex::default(),
        }
    }

    /// Notifies all streams that the local state of these partitions has changed.
    pub(super) fn changed(&self, ids: &BTreeSet<PartitionId>) {
        for stream in self.open.lock().streams.values() {
            stream.changed.add_all(ids.iter().copied());
        }
    }

    async fn serve(&self, from: &PeerIdentity, hello: Bytes, stream: PeerStream) {
        let hello = match self.admit(from, hello) {
            Ok(hello) => hello,
            Err(rejection) => return stream.reject(rejection),
        };

        let follower = hello.follower;
        let changed = Arc::new(Moved::default());
        let replaced = CancellationToken::new();
        let _registered = self.register(follower, changed.clone(), replaced.clone());
        tracing::debug!(%follower, "follower opened replication stream");

        let inbox = Inbox::new(&hello);
        let (sender, mut receiver) = stream.split();
        let mut sending = Sender::new(self, follower, &inbox, changed);
        let ended = tokio::select! {
            biased;
            () = replaced.cancelled() => Ok(()),
            ended = inbox.receive(&self.replicas, &mut receiver) => {
                ended.map_err(|violation| violation.to_string())
            }
            ended = sending.run(&sender) => Err(ended.to_string()),
        };

        match ended {
            Ok(()) => tracing::debug!(%follower, "replication stream from follower closed"),
            Err(why) => tracing::warn!(%follower, why, "replication stream from follower closed"),
        }
    }

    fn admit(&self, from: &PeerIdentity, hello: Bytes) -> Result<FollowerHello, Rejection> {
        let rejection = |code, text: String| Rejection { code, text };
        let hello = FollowerHello::decode(hello)
            .map_err(|error| rejection(MALFORMED, error.to_string()))?;

        if hello.follower.broker != from.node {
            return Err(rejection(
                NOT_YOU,
                format!("follower id does not match connected node {}", from.node),
            ));
        }
        if hello.leader != self.replicas.me() {
            return Err(rejection(
                WRONG_INCARNATION,
                format!(
                    "leader id or incarnation mismatch: this broker is {}",
                    self.replicas.me()
                ),
            ));
        }
        if hello.credit == 0 {
            return Err(rejection(
                MALFORMED,
                "initial flow control credit is zero".to_owned(),
            ));
        }

        Ok(hello)
    }

    fn register(
        &self,
        follower: Member,
        changed: Arc<Moved>,
        replaced: CancellationToken,
    ) -> StreamRegistration<'_, R> {
        let mut open = self.open.lock();
        let number = open.next_number;
        open.next_number += 1;
        let stream = OpenStream {
            number,
            changed,
            replaced,
        };
        // A stream that the follower has abandoned may still look open here.
        if let Some(older) = open.streams.insert(follower.broker, stream) {
            older.replaced.cancel();
        }
        self.metrics.leading.set(open.streams.len() as i64);
        StreamRegistration {
            leaders: self,
            follower: follower.broker,
            number,
        }
    }
}

impl<R: Replicas> Handler for Leaders<R> {
    fn call<'a>(
        &'a self,
        _: &'a PeerIdentity,
        _: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        let text = "this service supports only streams".to_owned();
        Box::pin(std::future::ready(Err(Rejection {
            code: MALFORMED,
            text,
        })))
    }

    fn stream<'a>(
        &'a self,
        from: &'a PeerIdentity,
        hello: Bytes,
        stream: PeerStream,
    ) -> BoxFuture<'a, ()> {
        Box::pin(self.serve(from, hello, stream))
    }
}

impl<R> Drop for StreamRegistration<'_, R> {
    fn drop(&mut self) {
        let mut open = self.leaders.open.lock();
        let stream = open.streams.get(&self.follower);
        if stream.is_some_and(|stream| stream.number == self.number) {
            open.streams.remove(&self.follower);
        }
        self.leaders.metrics.leading.set(open.streams.len() as i64);
    }
}
