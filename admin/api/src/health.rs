//! The verdict on the cluster, from the metadata and from the status of every node.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_admin_types::{
    attention::{Attention, Kind, Severity},
    debug::File,
    health::{Health, Verdict},
};
use mainstem_broker::Rights;
use mainstem_env::Timeline;
use mainstem_metadata::{Complete, Image};
use mainstem_record::BrokerId;
use mainstem_replication::Counts;
use serde::Deserialize;

use super::{
    Admin, Started,
    call::Call,
    comparison, debug,
    findings::Findings,
    reply::{Reply, as_json},
};

/// The timeout for the other nodes to report their status.
pub(super) const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// The time in seconds for which a step of the clock is reported.
const CLOCK_STEP_SHOWN_S: i64 = 24 * 3600;

/// A part of a node's `/status`.
#[derive(Deserialize)]
struct Status {
    not_ready_because: Vec<String>,
    #[serde(flatten)]
    findings: Findings,
}

fn partitions(count: u64, severity: Severity, state: &str) -> Option<Attention> {
    let plural = if count == 1 { "" } else { "s" };
    let text = format!("{count} partition{plural} {state}");
    (count > 0).then(|| Attention::of_cluster(Kind::Partitions, severity, text))
}

/// Counts the replicated partitions with a sealed segment that only one broker holds, and that is
/// not in the object store. A new replica is in sync before it has copied such a segment.
fn with_single_copy(image: &Image) -> u64 {
    let is_sound = |copy: &&Complete| !copy.corrupt && image.is_current(copy.member());
    let exposed = image.partitions().filter(|(_, topic, record)| {
        let mut local = record
            .segments
            .iter()
            .filter(|segment| !record.is_tiered(segment));
        record.replication_factor(topic) > 1
            && local.any(|segment| segment.complete.iter().filter(is_sound).count() == 1)
    });
    exposed.count() as u64
}

/// Counts the partitions whose leader is sidelined for a cut, and so serves only some of the nodes.
fn led_behind_a_cut(image: &Image) -> u64 {
    let open = image
        .partitions()
        .filter_map(|(.., record)| record.active());
    let reasons = open.filter_map(|open| image.sidelined(open.leader));
    reasons.filter(|reason| reason.is_cut()).count() as u64
}

fn sidelined(image: &Image) -> impl Iterator<Item = Attention> {
    let nodes = image.brokers.values().filter(|node| !node.lost);
    nodes.filter_map(|node| {
        let predicate = format!("is sidelined: {}", node.sideline.as_ref()?);
        Some(Attention::of_node(node.id, Severity::Degraded, &predicate))
    })
}

fn not_ready(node: BrokerId, severity: Severity, reasons: &[String]) -> Vec<Attention> {
    let finding = |reason| Attention::of_node(node, severity, &format!("is not ready: {reason}"));
    reasons.iter().map(finding).collect()
}

/// Converts a node's faults and advisories, which are the only findings that can name a topic.
fn reported(node: BrokerId, findings: Findings, rights: Rights<'_>) -> Vec<Attention> {
    let shown = findings.shown_to(rights);
    let faults = shown
        .degraded
        .iter()
        .map(|fault| Attention::of_fault(node, fault));
    let advisories = shown
        .advisories
        .iter()
        .map(|advisory| Attention::of_advisory(node, advisory));
    faults.chain(advisories).collect()
}

/// Describes the last step of the cluster's time, if it is recent.
fn last_clock_step(time: &Timeline) -> Option<String> {
    let step = time.steps().as_slice().last()?;
    let ago_s = time.now_ms().saturating_sub(step.to_ms).max(0) / 1000;
    let direction = if step.to_ms > step.from_ms {
        "forward"
    } else {
        "back"
    };
    let seconds = step.to_ms.abs_diff(step.from_ms).saturating_add(500) / 1000;
    (ago_s < CLOCK_STEP_SHOWN_S)
        .then(|| format!("The clock was stepped {direction} by {seconds} s, {ago_s} s ago"))
}

/// Describes the time since the cluster's last run, while that time deletes nothing yet.
fn unconfirmed_clock_jump(env: &mainstem_env::Env) -> Option<String> {
    let jump = env.clock.unconfirmed_jump()?;
    let hours = jump.to_ms.saturating_sub(jump.from_ms) / 3_600_000;
    Some(format!(
        "By the clock, the cluster was off for {hours} h; retention will soon count up to a day of \
         that time, unless the clock is set back"
    ))
}

async fn status_of(admin: Arc<Admin>, node: BrokerId) -> Result<Status, String> {
    let here = admin.node().map_err(|why| why.to_string())?;
    let file = debug::remote(here, node, File::Status)
        .await
        .map_err(|why| why.to_string())?;
    serde_json::from_str(&file.text).map_err(|why| why.to_string())
}

/// Lists the brokers, gateways and members of the metadata quorum, except for this node.
pub(super) fn other_nodes(here: &Started) -> BTreeSet<BrokerId> {
    let image = here.core.image();
    let quorum = here.metadata.status();
    let brokers = image.brokers.values().filter(|broker| !broker.removed);
    let mut nodes: BTreeSet<_> = brokers.map(|broker| broker.id).collect();
    nodes.extend(quorum.members.iter().map(|member| member.node));
    nodes.remove(&here.core.node_id());
    nodes
}

/// Collects the faults of all other nodes.
async fn faults_of_others(
    admin: &Arc<Admin>,
    here: &Started,
    rights: Rights<'_>,
) -> Vec<Attention> {
    let env = &here.core.env;
    let image = here.core.image();
    let mut faults = Vec::new();
    let mut asked = Vec::new();
    for node in other_nodes(here) {
        match image.brokers.get(&node) {
            Some(broker) if broker.removed => {}
            Some(broker) if broker.fenced => {
                let predicate = match broker.sideline {
                    Some(_) => "is down or cut off from the controller",
                    None => "is down",
                };
                faults.push(Attention::of_node(node, Severity::Degraded, predicate));
            }
            _ => asked.push((node, env.start("health", status_of(admin.clone(), node)))),
        }
    }

    let deadline = env.now() + ANSWER_WAIT;
    for (node, answer) in asked {
        let left = deadline.saturating_sub(env.now());
        let why = match env.timeout(left, answer).await {
            Ok(Ok(Ok(status))) => {
                faults.extend(not_ready(
                    node,
                    Severity::Degraded,
                    &status.not_ready_because,
                ));
                faults.extend(reported(node, status.findings, rights));
                continue;
            }
            Ok(Ok(Err(why))) => why,
            _ => "request timed out".to_owned(),
        };
        let predicate = format!("is down or does not report: {why}");
        faults.push(Attention::of_node(node, Severity::Degraded, &predicate));
    }

    faults
}

pub(super) async fn health(call: Call) -> Reply {
    let admin = call.admin().clone();
    let here = admin.node()?;
    let rights = call.rights()?;
    let (mut found, differences) = tokio::join!(
        faults_of_others(&admin, here, rights),
        comparison::differences(here)
    );

    let me = here.core.node_id();
    if here.metadata.status().leader.is_none() {
        let text = "The metadata quorum has no leader".to_owned();
        found.push(Attention::of_cluster(
            Kind::Metadata,
            Severity::Impaired,
            text,
        ));
    }
    // The metadata of a node that is not ready may be outdated.
    found.extend(not_ready(me, Severity::Impaired, &here.core.readiness()));

    let image = here.core.image();
    found.splice(..0, sidelined(&image));
    let counts = Counts::of(&image);
    for (count, severity, state) in [
        (counts.leaderless, Severity::Impaired, "without a leader"),
        (
            counts.under_min_isr,
            Severity::Impaired,
            "below min.insync.replicas",
        ),
        (
            led_behind_a_cut(&image),
            Severity::Impaired,
            "led by a node that is cut off",
        ),
        (
            counts.under_replicated,
            Severity::Degraded,
            "under-replicated",
        ),
        (
            with_single_copy(&image),
            Severity::Degraded,
            "with a single copy of a sealed segment",
        ),
    ] {
        found.extend(partitions(count, severity, state));
    }

    found.extend(reported(me, Findings::of(here), rights));
    found.extend(differences.iter().map(|difference| {
        let predicate = difference.predicate();
        Attention::of_node(difference.node, Severity::Degraded, &predicate).into_advisory()
    }));

    let env = &here.core.env;
    let steps = [
        last_clock_step(&env.timeline()),
        unconfirmed_clock_jump(env),
    ];
    for text in steps.into_iter().flatten() {
        found.push(Attention::of_cluster(Kind::Clock, Severity::Note, text));
    }

    Ok(as_json(&health_of(found)))
}

fn health_of(mut attention: Vec<Attention>) -> Health {
    attention.sort_by_key(|finding| finding.severity);
    let verdict = match attention.first().map(|finding| finding.severity) {
        Some(Severity::Impaired) => Verdict::Impaired,
        Some(Severity::Degraded) => Verdict::Degraded,
        Some(Severity::Note) | None => Verdict::Healthy,
    };

    let mut reasons = Vec::new();
    let mut notes = Vec::new();
    for finding in &attention {
        if finding.severity == Severity::Note {
            notes.push(finding.text.clone());
        } else {
            reasons.push(finding.text.clone());
        }
    }

    Health {
        verdict,
        reasons,
        notes,
        attention,
    }
}
