//! A forwarded QoS 2 publish whose first attempt has no known outcome.

use mainstem_broker_core::routing::Leader;
use mainstem_log::{Ack, Append, QOS2_HEADER, Qos2Id};
use mainstem_metadata::TopicOrigin;
use mainstem_peers::{Handler, PeerIdentity, Service};
use mainstem_record::{EncodedRecord, TimestampMs};

use super::{cluster::Cluster, exactly_once::evict, routes::until, *};

/// Gives one forwarded batch a malformed response, and has its node serve the later ones.
struct MalformedOnce(Arc<Connections>);

impl Handler for MalformedOnce {
    fn call<'a>(
        &'a self,
        _from: &'a PeerIdentity,
        _body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, mainstem_peers::Rejection>> {
        Box::pin(async move {
            let appender = Arc::downgrade(&self.0.writer.leader);
            self.0.core.routing.serve_appends(appender);
            Ok(Bytes::new())
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_retry_is_stored_once_though_its_session_was_evicted() {
    let cluster = Box::pin(Cluster::start()).await;
    let (sender, leader) = (cluster.core(1), cluster.core(2));
    let id = cluster.topic_of("t", 2, TopicOrigin::Admin).await;
    let knows_leader = || matches!(sender.routing.leader(id), Leader::At(_));
    until("the sender knows the leader", knows_leader).await;
    let qos2 = Qos2Id {
        session: [7; 16],
        epoch: 1,
        sequence: 0,
    };
    let value = qos2.to_header();
    let timestamp = TimestampMs(sender.env.wall_ms());
    let append = || Append::Record {
        record: EncodedRecord::new(None, None, [(QOS2_HEADER.as_bytes(), Some(&value[..]))]),
        attributes: 0,
        timestamp,
        qos2: Some(qos2),
        ack: Ack::Durable,
    };
    // In place of the first attempt, whose batch the handler drops.
    let partition = leader.partitions.partition(id).expect("open");
    let first = partition.append(append()).await.expect("enqueued");
    first.await.expect("stored");
    evict(&partition).await;

    let handler = Arc::new(MalformedOnce(cluster.connections(2).clone()));
    let peers = leader.routing.access().expect("a cluster").peers();
    peers.serve(Service::PRODUCE, handler);
    let writer = sender.routing.queued_writer(id).expect("a queue");
    let ticket = writer.append(append()).await.expect("enqueued");
    assert!(ticket.await.expect("stored").duplicate);
}
