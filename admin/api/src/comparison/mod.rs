//! Finds the nodes that differ from the others in who gets in, or in what clients may do.
//!
//! Each node has its own configuration and files, so one node may admit a client that the others
//! reject. The health route compares the nodes for each request. The metadata leader also compares
//! them regularly, for the metric behind the alert.
//!
//! ```text
//! SETTINGS call   version, [the known mount points as JSON]  ->  version, the node's report as JSON
//! ```

mod mount_points;
mod report;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env, metric};
use mainstem_peers::{Handler, PeerIdentity, Peers, Rejection, Service};
use mainstem_record::BrokerId;
use prometheus::IntGaugeVec;

pub use self::mount_points::record_mount_points;
pub(crate) use self::mount_points::{MountPoints, UnknownNode};
use self::report::{Difference, Report};
use crate::{
    Admin, Started,
    health::{ANSWER_WAIT, other_nodes},
};

/// The version of both bodies of the service.
const VERSION: u8 = 1;
/// The service's only error code, for a node that is starting or stopping.
const UNAVAILABLE: u16 = 1;
/// The pause between two comparisons by the metadata leader.
const PERIOD: Duration = Duration::from_secs(5);

/// Answers other nodes. The reference is weak, because [`Admin`] keeps the transport.
struct Responder(Weak<Admin>);

/// Starts to report this node's settings to other nodes, and to compare all nodes while this node
/// leads the metadata quorum.
///
/// # Errors
/// The metric is already registered.
pub fn serve(env: &Env, peers: &Peers, admin: &Arc<Admin>) -> prometheus::Result<()> {
    let gauge = metric!(admin.registry,
        IntGaugeVec "mainstem_cluster_setting_differs" ["node", "setting"],
        "1 while a node differs from the others in a setting or file that decides access"
    )?;
    // The series without a node shows that the metric exists while all nodes agree.
    gauge.with_label_values(&["", ""]).set(0);
    let admin = Arc::downgrade(admin);
    peers.serve(Service::SETTINGS, Arc::new(Responder(admin.clone())));
    env.spawn(
        "mount points",
        mount_points::follow(env.clone(), admin.clone()),
    );
    env.spawn("compare nodes", watch(env.clone(), admin, gauge));
    Ok(())
}

/// Compares this node with every other node that reports within [`ANSWER_WAIT`].
pub(super) async fn differences(here: &Started) -> Vec<Difference> {
    match here.peers {
        Some(_) => report::differences(&reports(here).await),
        None => Vec::new(),
    }
}

/// Lists the nodes for which a balancer ends the TLS of MQTT clients, among those that report.
pub(super) async fn nodes_behind_balancer(here: &Started) -> Vec<BrokerId> {
    let mut reports = reports(here).await;
    reports.retain(|_, report| report.is_behind_balancer);
    reports.into_keys().collect()
}

/// Collects the reports of this node, and of every other node that answers within [`ANSWER_WAIT`].
async fn reports(here: &Started) -> BTreeMap<BrokerId, Report> {
    let mut reports = BTreeMap::from([(here.core.node_id(), Report::of(here))]);
    let Some(peers) = &here.peers else {
        return reports;
    };
    let env = &here.core.env;
    let image = here.core.image();
    let mut asked = Vec::new();
    for node in other_nodes(here) {
        let broker = image.brokers.get(&node);
        if !broker.is_some_and(|broker| broker.fenced || broker.removed) {
            asked.push((node, env.start("settings", report_of(peers.clone(), node))));
        }
    }
    let deadline = env.now() + ANSWER_WAIT;
    for (node, answer) in asked {
        let left = deadline.saturating_sub(env.now());
        if let Ok(Ok(Some(report))) = env.timeout(left, answer).await {
            reports.insert(node, report.for_reader(here));
        }
    }
    reports
}

async fn report_of(peers: Peers, node: BrokerId) -> Option<Report> {
    let request = Bytes::from_static(&[VERSION]);
    let answer = peers.call_when_free(node, Service::SETTINGS, request, ANSWER_WAIT);
    Report::decode(&answer.await.ok()?)
}

/// Keeps `gauge` at the present differences, and logs each new one, until the node stops.
async fn watch(env: Env, admin: Weak<Admin>, gauge: IntGaugeVec) {
    let mut shown = BTreeSet::<[String; 2]>::new();
    loop {
        env.sleep_until_tick(PERIOD).await;
        let Some(admin) = admin.upgrade() else {
            return;
        };
        let Ok(here) = admin.node() else {
            continue;
        };
        if here.core.stop.is_cancelled() {
            return;
        }
        let mut found = BTreeSet::new();
        if here.metadata.status().leader == Some(here.core.node_id()) {
            found.extend(
                differences(here)
                    .await
                    .into_iter()
                    .map(|one| [one.node.to_string(), one.setting]),
            );
        }
        for labels in shown.difference(&found) {
            // The series exists, because an earlier round has set it.
            let _ = gauge.remove_label_values(labels);
        }
        for labels @ [node, setting] in found.difference(&shown) {
            tracing::warn!(%node, %setting, "a node differs from the others in a setting that decides access");
            gauge.with_label_values(labels).set(1);
        }
        shown = found;
    }
}

// === impl Responder ===

impl Responder {
    fn answer(&self, request: &[u8]) -> Option<Bytes> {
        let admin = self.0.upgrade()?;
        let here = admin.node().ok()?;
        let mut report = Report::of(here);

        // A request for the comparison alone ends after its version.
        if let Ok(heard) = serde_json::from_slice(request.strip_prefix(&[VERSION])?) {
            admin.mount_points.merge(heard);
            report.mount_points = Some(admin.mount_points.all(here));
        }

        let mut body = vec![VERSION];
        serde_json::to_writer(&mut body, &report).ok()?;
        Some(body.into())
    }
}

impl Handler for Responder {
    fn call<'a>(
        &'a self,
        _: &'a PeerIdentity,
        request: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        let answer = self.answer(&request).ok_or_else(|| Rejection {
            code: UNAVAILABLE,
            text: "the node is starting or stopping".to_owned(),
        });
        Box::pin(std::future::ready(answer))
    }
}
