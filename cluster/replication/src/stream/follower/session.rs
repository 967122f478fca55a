//! Follows one incarnation of one leader, and reopens the stream whenever it ends.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_env::Env;
use mainstem_log::Moved;
use mainstem_peers::{CallError, PeerStream, Peers, Service, StreamEnd};
use mainstem_record::{Member, PartitionId};

use super::{credit::Credit, link::FollowerStream};
use crate::{
    stream::{BACKOFF_MAX, BACKOFF_MIN, Replicas, leader, metrics::Metrics},
    wire::FollowerHello,
};

/// The task that follows one leader until it is dropped.
pub(super) struct Session<R> {
    pub(super) env: Env,
    pub(super) peers: Peers,
    pub(super) replicas: R,
    pub(super) metrics: Metrics,
    pub(super) leader: Member,
    /// The partitions that the session must check again.
    pub(super) changed: Arc<Moved>,
}

/// A guard that counts a stream in the metrics while the stream is open.
struct OpenStreamGauge<'a>(&'a Metrics);

// === impl Session ===

impl<R: Replicas> Session<R> {
    pub(super) async fn run(self) {
        // The set of followed partitions outlives each stream.
        let mut ids: BTreeSet<PartitionId> = BTreeSet::new();
        let mut backoff = BACKOFF_MIN;
        loop {
            ids.extend(self.changed.take());
            let credit = Credit::new(&self.env);
            match self.open(credit.initial()).await {
                Ok(stream) => {
                    let began = self.env.now();
                    let end = self.follow(stream, credit, &mut ids).await;
                    if self.env.now() >= began + BACKOFF_MAX {
                        backoff = BACKOFF_MIN;
                    }
                    self.log_closed(&end);
                }
                Err(error) => {
                    tracing::debug!(
                        leader = %self.leader, %error,
                        "failed to open replication stream"
                    )
                }
            }
            self.env.sleep(jittered(backoff, &self.env)).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    async fn open(&self, credit: u32) -> Result<PeerStream, CallError> {
        let hello = FollowerHello {
            follower: self.replicas.me(),
            leader: self.leader,
            credit,
        };
        let to = self.leader.broker;
        let opening = self.peers.open(to, Service::REPLICATION, hello.encode());
        opening.await
    }

    async fn follow(
        &self,
        stream: PeerStream,
        credit: Credit,
        ids: &mut BTreeSet<PartitionId>,
    ) -> String {
        self.metrics.following.inc();
        let _counted = OpenStreamGauge(&self.metrics);
        tracing::debug!(leader = %self.leader, "opened replication stream to leader");
        let (sender, mut receiver) = stream.split();
        let mut link = FollowerStream::new(self, &sender, credit);
        let failed = link.run(&mut receiver, ids).await;
        match (failed, receiver.end()) {
            (Some(violation), _) => violation.to_string(),
            (None, Some(StreamEnd::Rejected(rejection)))
                if rejection.code == leader::WRONG_INCARNATION =>
            {
                // An image will soon show the leader's next incarnation.
                "the leader has a different incarnation".to_owned()
            }
            (None, end) => end.map_or_else(|| "stream closed".to_owned(), |end| end.to_string()),
        }
    }

    fn log_closed(&self, why: &str) {
        tracing::info!(leader = %self.leader, why, "replication stream to leader closed");
    }
}

/// Shortens a pause by up to a quarter, so that the followers do not all reconnect at once.
fn jittered(pause: Duration, env: &Env) -> Duration {
    let quarter = pause / 4;
    let part = u32::try_from(env.random_u64() % 1024).unwrap_or_default();
    pause - quarter * part / 1024
}

impl Drop for OpenStreamGauge<'_> {
    fn drop(&mut self) {
        self.0.following.dec();
    }
}
