//! The MQTT side over a real log, without a protocol.

mod broken;
mod bursts;
pub(crate) mod cluster;
mod connect_queue;
mod counts;
mod dictionary;
pub(crate) mod exactly_once;
mod forwarded_retry;
mod limits;
mod new_level;
mod one_node;
mod pubrels;
mod remote_read;
mod resubscribe;
mod retained;
mod routes;
mod stored_shares;
mod violations;
mod waiting;

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::{BrokerDeps, testing};
use mainstem_broker_mapping::MessageProperties;
use mainstem_broker_mqtt_base::drops::Dropped;
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_log::{Log, LogOptions};
use mainstem_metadata::{Command, Metadata};
use uuid::Uuid;

use super::*;

/// A node whose metadata outlives its crashes.
pub(crate) struct Node {
    dir: tempfile::TempDir,
    metadata: Metadata,
    running: Option<RunningNode>,
    config: Arc<Config>,
}

struct RunningNode {
    core: Arc<Core>,
    log: Log,
    mqtt: Mqtt,
    registry: prometheus::Registry,
}

impl Node {
    async fn start() -> Self {
        Self::start_with(Config::default()).await
    }

    pub(crate) async fn start_with(config: Config) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let options = testing::metadata_options(dir.path(), 1);
        let metadata = Metadata::start(Env::real(), options)
            .await
            .expect("metadata");
        let config = Arc::new(config);
        let running = RunningNode::start(dir.path(), &metadata, &config).await;
        Self {
            dir,
            metadata,
            running: Some(running),
            config,
        }
    }

    fn mqtt(&self) -> &Mqtt {
        &self.running.as_ref().expect("the node runs").mqtt
    }

    /// Only what is in the log survives.
    pub(crate) async fn crash(&mut self) {
        let running = self.running.take().expect("the node runs");
        running.core.close().await;
        running.log.close().await.expect("the log closes");
        drop(running);
        self.running =
            Some(RunningNode::start(self.dir.path(), &self.metadata, &self.config).await);
    }

    pub(crate) async fn connect(&self, client_id: &str, expiry_s: u32) -> Connected {
        self.connect_with(client_id, expiry_s, |_| ()).await
    }

    async fn connect_with(
        &self,
        client_id: &str,
        expiry_s: u32,
        change: impl FnOnce(&mut ConnectRequest),
    ) -> Connected {
        let connecting = self.try_connect_with(client_id, expiry_s, change);
        connecting.await.expect("connected")
    }

    async fn try_connect_with(
        &self,
        client_id: &str,
        expiry_s: u32,
        change: impl FnOnce(&mut ConnectRequest),
    ) -> Result<Connected, crate::ConnectError> {
        let mut request = ConnectRequest {
            client_id: client_id.into(),
            clean_start: expiry_s == 0,
            session_expiry_s: expiry_s,
            v5: true,
            hands_over: false,
            will: None,
            receive_maximum: 100,
        };
        change(&mut request);
        let caller = Caller::anonymous(
            mainstem_broker_core::Protocol::Mqtt,
            SocketAddr::from(([127, 0, 0, 1], 1)),
            client_id,
        );
        self.mqtt().connect(&caller, request).await
    }
}

impl RunningNode {
    async fn start(dir: &Path, metadata: &Metadata, config: &Arc<Config>) -> Self {
        Self::start_with_peers(dir, metadata, config, None).await
    }

    async fn start_with_peers(
        dir: &Path,
        metadata: &Metadata,
        config: &Arc<Config>,
        peers: Option<mainstem_peers::Peers>,
    ) -> Self {
        Self::start_in(Env::real(), dir, metadata, config, peers).await
    }

    async fn start_in(
        env: Env,
        dir: &Path,
        metadata: &Metadata,
        config: &Arc<Config>,
        peers: Option<mainstem_peers::Peers>,
    ) -> Self {
        // The metadata starts at the floor, and may reach the latest level only afterwards.
        let mut changes = metadata.changes();
        while metadata.image().feature_level < mainstem_metadata::FeatureLevel::LATEST {
            changes.changed().await.expect("the metadata runs");
        }

        let options = LogOptions {
            shards: 1,
            shard_inflight_bytes_max: 1 << 22,
            shard_inflight_count_max: 1024,
            index_interval_bytes: 4096,
            producer_expiry: Duration::from_secs(3600),
            decompressed_bytes_max: 1 << 20,
            open_files_max: 64,
            dictionary_segment_bytes_min: 0,
            ..testing::log_options(dir)
        };
        let config = Config {
            data_dir: dir.to_owned(),
            ..(**config).clone()
        };
        let deps = BrokerDeps {
            peer_address: peers
                .as_ref()
                .and_then(|peers| peers.local_addr())
                .map(|address| address.to_string()),
            peers,
            ..testing::deps(env, config, metadata.clone(), options).await
        };
        let log = deps.log.clone();
        let registry = deps.registry.clone();
        let core = Core::start(deps).await.expect("the core");
        let mqtt = Mqtt::start(&core, None).await.expect("mqtt");
        Self {
            core,
            log,
            mqtt,
            registry,
        }
    }
}

fn publish(topic: &str, payload: &str, qos: QoS, packet_id: u16) -> Publish {
    Publish {
        topic: topic.into(),
        payload: Bytes::copy_from_slice(payload.as_bytes()),
        qos,
        retain: false,
        packet_id,
        properties: MessageProperties::default(),
    }
}

fn filter(filter: &str, qos: QoS) -> SubscribeFilter {
    SubscribeFilter {
        filter: filter.into(),
        qos,
        no_local: false,
        retain_as_published: false,
        retain_handling: 0,
        subscription_id: None,
    }
}

pub(crate) async fn put(session: &Session, topic: &str, payload: &str, qos: QoS) {
    let ticket = session
        .publish(publish(topic, payload, qos, 1))
        .await
        .expect("published");
    ticket.await.expect("stored");
    if qos == QoS::ExactlyOnce {
        assert!(session.release(1).await.expect("released"));
    }
}

pub(crate) async fn subscribe(session: &Session, name: &str, qos: QoS) {
    let granted = session
        .subscribe(vec![filter(name, qos)])
        .await
        .expect("subscribed");
    assert_eq!(granted, [Ok(qos)]);
}

pub(crate) async fn next(session: &Session) -> Vec<Delivery> {
    let limit = Duration::from_secs(20);
    match Env::real()
        .timeout(limit, session.next(10))
        .await
        .expect("in time")
    {
        SessionEvent::Deliveries(deliveries) => deliveries,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn texts(deliveries: &[Delivery]) -> Vec<String> {
    let text =
        |delivery: &Delivery| String::from_utf8_lossy(&delivery.message.payload).into_owned();
    deliveries.iter().map(text).collect()
}

/// Takes `count` messages and acknowledges each, as a client would.
pub(crate) async fn take(session: &Session, count: usize) -> Vec<Delivery> {
    let mut taken = Vec::new();
    while taken.len() < count {
        for delivery in next(session).await {
            acknowledge(session, 7, &delivery).await;
            taken.push(delivery);
        }
    }
    assert_eq!(taken.len(), count, "{:?}", texts(&taken));
    taken
}

async fn acknowledge(session: &Session, packet_id: u16, delivery: &Delivery) {
    if delivery.qos == QoS::AtMostOnce {
        return;
    }
    session
        .sent(vec![(packet_id, delivery.clone())])
        .await
        .expect("sent");
    if delivery.qos == QoS::ExactlyOnce {
        session.received(vec![packet_id]).await.expect("received");
    }
    session.completed(vec![packet_id]).await.expect("completed");
}

/// Nothing more is to come: a marker is the next message.
pub(crate) async fn assert_drained(publisher: &Session, session: &Session, topic: &str) {
    put(publisher, topic, "marker", QoS::AtLeastOnce).await;
    assert_eq!(texts(&take(session, 1).await), ["marker"]);
}
