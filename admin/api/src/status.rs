//! The routes that report a node's health, readiness, metrics and status, and the status of the
//! cluster.

use axum::{
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use mainstem_admin_types::operator::{NodeSample, Reports};
use mainstem_process::banner;
use mainstem_record::BrokerId;
use prometheus::TextEncoder;
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    Admin, Started,
    call::Call,
    reply::{Reply, as_json},
};
use crate::{cluster_status, findings::Findings, openmetrics};

pub(super) fn metrics(admin: &Admin, headers: &HeaderMap) -> Response {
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

pub(super) fn readyz(admin: &Admin) -> Reply {
    let node = admin.node()?;
    let reasons = node.core.readiness();
    if !reasons.is_empty() {
        return Ok((StatusCode::SERVICE_UNAVAILABLE, reasons.join("\n") + "\n").into_response());
    }
    // A node stays ready if only some partitions are degraded, so that it is not taken out of
    // service.
    let degraded = Vec::from_iter(node.core.degraded().iter().map(ToString::to_string));
    Ok(ready_text(&degraded, node.security.is_some()).into_response())
}

/// Builds the body of `/readyz`. Anyone may read that, so with security on the text names no topic.
fn ready_text(degraded: &[String], is_secured: bool) -> String {
    if is_secured && !degraded.is_empty() {
        let is_tier = degraded.iter().any(|what| what.starts_with("tier: "));
        let part = if is_tier { "tier: " } else { "" };
        return format!("ready\ndegraded: {part}see /status\n");
    }
    let lines = degraded.iter().map(|what| format!("degraded: {what}\n"));
    lines.fold("ready\n".to_owned(), |text, line| text + &line)
}

pub(super) fn status(call: &Call) -> Reply {
    let node = call.admin().node()?;
    let findings = Findings::of(node).shown_to(call.rights()?);
    Ok(as_json(&status_with(node, &findings)))
}

/// Builds the status for other nodes and for the debug bundle, which hides no topic.
pub(super) fn status_of(node: &Started) -> Value {
    let findings = Findings::of(node);
    let mut status = status_with(node, &findings);
    if !findings.marked_texts.is_empty() {
        status["marked_texts"] = json!(findings.marked_texts);
    }
    status
}

fn status_with(node: &Started, findings: &Findings) -> Value {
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
    let user_topics = || {
        let topics = image.topics.keys().filter_map(|name| image.topic(name));
        topics.filter(|topic| !topic.internal)
    };

    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "pid": std::process::id(),
        "node_id": node.config.node_id,
        "roles": node.config.cluster.roles.names(),
        "cluster_id": image.cluster_id,
        "ready": reasons.is_empty(),
        "not_ready_because": reasons,
        "data_dir": node.config.data_dir.display().to_string(),
        "flush": banner::flush_policy(&node.config),
        "listeners": node.addresses.to_json(),
        "topics": image.topics.len(),
        "user_topics": user_topics().count(),
        "user_partitions": user_topics().map(|topic| topic.partitions.len()).sum::<usize>(),
        "partitions": node.log.partitions().len(),
        "failed_shards": shards,
        "degraded": findings.degraded,
        "advisories": findings.advisories,
        "metadata": {
            "leader": metadata.leader,
            "term": metadata.term,
            "applied": metadata.applied,
            "committed": metadata.committed,
        },
    })
}

pub(super) async fn traffic(call: Call) -> Reply {
    let operator = call.operator()?;
    Ok(as_json(&operator.traffic().await))
}

pub(super) async fn usage(call: Call) -> Reply {
    let operator = call.operator()?;
    Ok(as_json(&operator.usage().await))
}

/// The body of `/cluster/history`.
#[derive(Serialize)]
struct History {
    #[serde(flatten)]
    history: Reports<NodeSample>,
    complete_since_ms: i64,
}

pub(super) async fn history(call: Call) -> Reply {
    let operator = call.operator()?;
    let history = operator.history().await;
    Ok(as_json(&History {
        complete_since_ms: operator.history_complete_since_ms(&history),
        history,
    }))
}

pub(super) async fn cluster_of(call: Call) -> Reply {
    let node = call.admin().node()?;
    let holders = node.metadata.feature_level_holders().await;
    let id = BrokerId(node.config.node_id);
    let image = node.metadata.image();
    let quorum = node.metadata.status();
    let mut status = cluster_status::status(id, &image, &quorum);
    status["feature_level_held_by"] = holders.iter().map(|holder| holder.0).collect();
    Ok(as_json(&status))
}

pub(super) fn nodes_of(admin: &Admin) -> Reply {
    let node = admin.node()?;
    let image = node.metadata.image();
    let quorum = node.metadata.status();
    Ok(as_json(&cluster_status::nodes(&image, &quorum)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mainstem_config::Config;
    use mainstem_env::Env;
    use mainstem_log::{Ack, Append};
    use mainstem_record::{EncodedRecord, TimestampMs};
    use mainstem_simulation::{Faults, SimFs};

    use super::*;
    use mainstem_process::{addresses::Addresses, metrics::ProcessMetrics};

    async fn node(fs: &SimFs) -> Admin {
        let env = Env::real().with_fs(Arc::new(fs.clone()));
        let config = Arc::new(Config {
            data_dir: "/data".into(),
            ..Config::default()
        });
        let node = mainstem_test_rig::start(env, config).await;
        let addresses = Addresses {
            cluster: None,
            clients: None,
            admin: None,
        };
        let process = ProcessMetrics::register(&node.env, &node.registry).expect("metrics");
        let admin = Admin::new(node.registry.clone());
        admin.started(Started {
            config: node.config,
            addresses,
            core: node.core,
            log: node.log,
            metadata: node.metadata,
            peers: None,
            process,
            security: None,
            quotas: None,
            broker: node.broker,
            operator: node.operator,
            backups: node.backups,
            links: node.links,
            tls: Vec::new(),
            device_files: None,
        });
        admin
    }

    async fn body(response: Response) -> String {
        let bytes = axum::body::to_bytes(response.into_body(), 1 << 20).await;
        String::from_utf8(bytes.expect("a body").to_vec()).expect("text")
    }

    #[test]
    fn readyz_names_no_topic_with_security() {
        let degraded = ["partition orders-0: failed".to_owned()];
        let open = ready_text(&degraded, false);
        assert_eq!(open, "ready\ndegraded: partition orders-0: failed\n");
        assert_eq!(
            ready_text(&degraded, true),
            "ready\ndegraded: see /status\n"
        );
        let tier = ready_text(&["tier: partition orders-0: failed".to_owned()], true);
        assert_eq!(tier, "ready\ndegraded: tier: see /status\n");
        assert_eq!(ready_text(&[], true), "ready\n");
    }

    #[tokio::test]
    async fn failed_shard_is_told_by_readyz_status_and_metrics() {
        let fs = SimFs::new();
        let admin = node(&fs).await;
        let ready = readyz(&admin).into_response();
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
        let not_ready = readyz(&admin).into_response();
        assert_eq!(not_ready.status(), StatusCode::SERVICE_UNAVAILABLE);
        let reason = body(not_ready).await;
        assert!(reason.starts_with(&shard), "{reason}");
        let answer = status_of(admin.node().expect("started"));
        assert_eq!(answer["ready"], false);
        assert_eq!(answer["failed_shards"][0]["shard"], partition.shard());
        assert!(answer["degraded"].is_array(), "{answer}");
        let text = body(metrics(&admin, &HeaderMap::new())).await;
        assert!(text.contains("\nmainstem_log_shard_failed 1\n"), "{text}");
    }
}
