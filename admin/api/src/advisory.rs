//! Advisories: the health findings that must never stall a rolling change.
//!
//! A rolling change often causes such a finding, or is its cure. So **every new kind of finding is
//! an advisory**. Add a node's own finding to [`of_node`], and pass a finding about several nodes
//! through `Attention::into_advisory`. The rest follows:
//!
//! - `/readyz` and `cluster wait` never see an advisory.
//! - `/status` has advisories under a key of their own, because older nodes count each line of
//!   `degraded` as a fault.
//! - `cluster health --nodes` drops each finding that is marked `advisory`, whatever its kind.

use mainstem_admin_types::{attention::Severity, topic_text::TopicText};

use crate::{Started, advertised, warnings::counted};

/// Lists a node's own advisories. Listeners that share a file each report that file.
pub(super) fn of_node(node: &Started) -> Vec<(Severity, TopicText)> {
    let mut found = Vec::new();
    let mut add_plain = |severity, text: String| found.push((severity, TopicText::plain(text)));
    for tls in &node.tls {
        for text in tls.keystore_faults() {
            add_plain(Severity::Degraded, text);
        }
        for error in tls.rejected_files().iter() {
            add_plain(Severity::Degraded, format!("failed to reload {error}"));
        }
        for issuer in tls.unknown_crl_issuers().iter() {
            let text = format!(
                "the CRL of '{issuer}' applies unverified, because no CA of the truststore has that name"
            );
            add_plain(Severity::Note, text);
        }
    }
    if let Some(files) = &node.device_files
        && files.is_turning_away(node.core.env.now())
    {
        let text = "devices are turned away at the limit of open files; raise it (ulimit -Hn)";
        add_plain(Severity::Degraded, text.to_owned());
    }

    if let Some(broker) = &node.broker
        && broker.mqtt().rejects_new_sessions()
    {
        let text = "new persistent sessions are rejected at mqtt.max.sessions; delete the sessions that \
                    no device uses, or raise the limit";
        add_plain(Severity::Degraded, text.to_owned());
    }

    for text in advertised::problems(node) {
        add_plain(Severity::Degraded, text);
    }

    if let Some(text) = node.config.file_secrets.describe_exposed() {
        add_plain(Severity::Note, text);
    }
    for key in node.config.empty_proxy_lists() {
        let text = format!(
            "{key} is empty, so any client that reaches the listener can claim any address; list the proxies"
        );
        add_plain(Severity::Note, text);
    }

    let without_room = node.core.replication.segments_without_room();
    if without_room > 0 {
        let text = format!(
            "the disk has no room for the missing replicas of {}; free space, or limit a topic's retention.bytes",
            counted(without_room, "segment")
        );
        add_plain(Severity::Degraded, text);
    }

    let held = node.core.maintenance.describe_held_topics();
    found.extend(held.into_iter().map(|text| (Severity::Degraded, text)));
    found
}
