//! Admin HTTP: `/metrics`, `/healthz`, `/readyz`, `/status`, `/cluster/status`, `/cluster/nodes`. It is
//! served before anything else: a node may wait long for others, and must say so.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use axum::{
    Router,
    extract::State,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use mainstem::{ClientAddresses, Node};
use mainstem_broker::{Core, KAFKA_LISTENER};
use mainstem_config::Config;
use mainstem_env::{Env, Listener, Stream};
use mainstem_log::Log;
use mainstem_metadata::Metadata;
use mainstem_record::BrokerId;
use parking_lot::Mutex;
use prometheus::{Registry, TextEncoder};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    banner::{self, Addresses},
    cluster_status, openmetrics,
    process::ProcessMetrics,
};

/// What the endpoints look at.
pub(crate) struct Admin {
    registry: Registry,
    /// What the start of the node is at.
    step: Mutex<&'static str>,
    node: OnceLock<Started>,
}

/// A node that has started.
pub(crate) struct Started {
    config: Arc<Config>,
    addresses: Addresses,
    core: Arc<Core>,
    log: Log,
    metadata: Metadata,
    process: ProcessMetrics,
}

/// The answer of what needs a node that has started.
type Starting = (StatusCode, String);

/// The injected listener, as axum wants it.
pub(crate) struct AdminListener(pub(crate) Box<dyn Listener>, pub(crate) Env);

/// How long accepting pauses after an error, so that a lack of files does not burn the CPU.
const ACCEPT_PAUSE: std::time::Duration = std::time::Duration::from_millis(100);

// === impl Admin ===

impl Admin {
    pub(crate) fn new(registry: Registry) -> Self {
        Self {
            registry,
            step: Mutex::new("opening listeners"),
            node: OnceLock::new(),
        }
    }

    /// Tells what the start is at, for who asks why the node is not ready.
    pub(crate) fn starts(&self, step: &'static str) {
        *self.step.lock() = step;
    }

    /// From now on everything is answered.
    pub(crate) fn started(&self, node: Started) {
        // A node starts once.
        let _ = self.node.set(node);
    }

    fn node(&self) -> Result<&Started, Starting> {
        let starting = || {
            let text = format!("starting: {}\n", self.step.lock());
            (StatusCode::SERVICE_UNAVAILABLE, text)
        };
        self.node.get().ok_or_else(starting)
    }
}

// === impl Started ===

impl Started {
    pub(crate) fn new(node: &Node, addresses: Addresses, process: ProcessMetrics) -> Self {
        Self {
            config: node.config.clone(),
            addresses,
            core: node.core.clone(),
            log: node.log.clone(),
            metadata: node.metadata.clone(),
            process,
        }
    }
}

// === impl AdminListener ===

impl axum::serve::Listener for AdminListener {
    type Io = Box<dyn Stream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            match self.0.accept().await {
                Ok(accepted) => return accepted,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept an admin connection");
                    self.1.sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<Self::Addr> {
        self.0.local_addr()
    }
}

/// Serves until `stop`.
pub(crate) async fn serve(listener: AdminListener, admin: Arc<Admin>, stop: CancellationToken) {
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/status", get(status))
        .route("/cluster/status", get(cluster_of))
        .route("/cluster/nodes", get(nodes_of))
        .with_state(admin);
    let served = axum::serve(listener, router).with_graceful_shutdown(stop.cancelled_owned());
    if let Err(error) = served.await {
        tracing::error!(%error, "admin HTTP server failed");
    }
}

async fn metrics(State(admin): State<Arc<Admin>>, headers: HeaderMap) -> Response {
    if let Some(node) = admin.node.get() {
        node.process.refresh();
    }
    let families = admin.registry.gather();
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok());
    if accept.is_some_and(|accept| accept.contains("application/openmetrics-text")) {
        let headers = [(header::CONTENT_TYPE, openmetrics::CONTENT_TYPE)];
        return (headers, openmetrics::encode(&families)).into_response();
    }
    match TextEncoder::new().encode_to_string(&families) {
        Ok(text) => ([(header::CONTENT_TYPE, prometheus::TEXT_FORMAT)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn readyz(State(admin): State<Arc<Admin>>) -> Result<Response, Starting> {
    let node = admin.node()?;
    let reasons = node.core.readiness();
    if reasons.is_empty() {
        // A node that serves all but some partitions must not be taken out of service for them.
        let mut text = "ready\n".to_owned();
        for degraded in node.core.degraded() {
            text.push_str("degraded: ");
            text.push_str(&degraded);
            text.push('\n');
        }
        return Ok(text.into_response());
    }
    Err((StatusCode::SERVICE_UNAVAILABLE, reasons.join("\n") + "\n"))
}

async fn status(State(admin): State<Arc<Admin>>) -> Result<Response, Starting> {
    let node = admin.node()?;
    let image = node.core.image();
    let metadata = node.metadata.health();
    let shards: Vec<_> = node
        .log
        .health()
        .into_iter()
        .filter_map(|shard| Some((shard.shard, shard.failure?.to_string())))
        .map(|(shard, reason)| json!({ "shard": shard, "reason": reason }))
        .collect();
    let mut reasons = node.core.readiness();
    reasons.sort();
    let clients = node.addresses.clients.as_ref();
    let kafka = clients.and_then(|clients| clients.kafka(KAFKA_LISTENER));
    let named = clients.into_iter().flat_map(ClientAddresses::named);
    let named = named.map(|one| {
        let shown =
            json!({ "address": one.address.to_string(), "advertised": one.advertised.to_string() });
        (one.listener.clone(), shown)
    });
    let named: serde_json::Map<_, _> = named.collect();
    let body = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "pid": std::process::id(),
        "node_id": node.config.node_id,
        "cluster_id": image.cluster_id,
        "ready": reasons.is_empty(),
        "not_ready_because": reasons,
        "data_dir": node.config.data_dir.display().to_string(),
        "flush": banner::flush_policy(&node.config),
        "listeners": {
            "kafka": kafka.map(|kafka| kafka.address.to_string()),
            "kafka_advertised": kafka.map(|kafka| kafka.advertised.to_string()),
            "kafka_named": named,
            "mqtt": clients.and_then(|clients| clients.mqtt).map(|address| address.to_string()),
            "mqtt_ws": clients.and_then(|clients| clients.mqtt_ws).map(|address| address.to_string()),
            "admin": node.addresses.admin.map(|address| address.to_string()),
            "cluster": node.addresses.cluster.map(|address| address.to_string()),
        },
        "topics": image.topics.len(),
        "partitions": node.log.partitions().len(),
        "failed_shards": shards,
        "degraded": node.core.degraded(),
        "metadata": {
            "leader": metadata.leader,
            "term": metadata.term,
            "applied": metadata.applied,
            "committed": metadata.committed,
        },
    });
    Ok(as_json(&body))
}

async fn cluster_of(State(admin): State<Arc<Admin>>) -> Result<Response, Starting> {
    let node = admin.node()?;
    let id = BrokerId(node.config.node_id);
    let (image, quorum) = (node.metadata.image(), node.metadata.status());
    Ok(as_json(&cluster_status::status(id, &image, &quorum)))
}

async fn nodes_of(State(admin): State<Arc<Admin>>) -> Result<Response, Starting> {
    let node = admin.node()?;
    let (image, quorum) = (node.metadata.image(), node.metadata.status());
    Ok(as_json(&cluster_status::nodes(&image, &quorum)))
}

fn as_json(body: &serde_json::Value) -> Response {
    let headers = [(header::CONTENT_TYPE, "application/json")];
    (headers, format!("{body:#}\n")).into_response()
}

#[cfg(test)]
mod tests {
    use mainstem::NodeDeps;
    use mainstem_log::{Ack, Append};
    use mainstem_metadata::StoreKind;
    use mainstem_record::{EncodedRecord, TimestampMs};
    use mainstem_simulation::{Faults, SimFs};

    use super::*;

    async fn node(fs: &SimFs) -> Admin {
        let env = Env::real().with_fs(Arc::new(fs.clone()));
        let config = Arc::new(Config {
            data_dir: "/data".into(),
            ..Config::default()
        });
        let deps = NodeDeps::load(env, config, StoreKind::Memory).await;
        let node = Node::start(deps.expect("identity")).await.expect("node");
        let addresses = Addresses {
            cluster: None,
            clients: None,
            admin: None,
        };
        let process = ProcessMetrics::register(&node.env, &node.registry).expect("metrics");
        let admin = Admin::new(node.registry.clone());
        admin.started(Started::new(&node, addresses, process));
        admin
    }

    async fn body(response: Response) -> String {
        let bytes = axum::body::to_bytes(response.into_body(), 1 << 20).await;
        String::from_utf8(bytes.expect("a body").to_vec()).expect("text")
    }

    #[tokio::test]
    async fn failed_shard_is_told_by_readyz_status_and_metrics() {
        let fs = SimFs::new();
        let admin = Arc::new(node(&fs).await);
        let ready = readyz(State(admin.clone())).await.into_response();
        assert_eq!(
            (ready.status(), body(ready).await),
            (StatusCode::OK, "ready\n".to_owned())
        );

        fs.set_faults(Faults {
            sync: true,
            ..Faults::default()
        });
        let log = &admin.node().expect("started").log;
        let partition = log.partitions().into_iter().next();
        let partition = partition.expect("an internal topic");
        let nothing: [(&[u8], Option<&[u8]>); 0] = [];
        let append = Append::Record {
            record: EncodedRecord::new(None, Some(b"v"), nothing),
            attributes: 0,
            timestamp: TimestampMs(1),
            qos2: None,
            ack: Ack::Durable,
        };
        let ticket = partition.append(append).await.expect("a place");
        ticket.await.expect_err("the sync fails");

        let shard = format!("log shard {}: ", partition.shard());
        let (code, reason) = readyz(State(admin.clone())).await.expect_err("not ready");
        assert_eq!(code, StatusCode::SERVICE_UNAVAILABLE);
        assert!(reason.starts_with(&shard), "{reason}");
        let text = body(status(State(admin.clone())).await.into_response()).await;
        let answer: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(answer["ready"], false);
        assert_eq!(answer["failed_shards"][0]["shard"], partition.shard());
        assert!(answer["degraded"].is_array(), "{answer}");
        let text = body(metrics(State(admin), HeaderMap::new()).await).await;
        assert!(text.contains("\nmainstem_log_shard_failed 1\n"), "{text}");
    }
}
