//! A node's faults and advisories, as `/status` shows them and as other nodes get them.

use std::collections::BTreeSet;

use mainstem_admin_types::{attention::Advisory, topic_text::TopicText};
use mainstem_broker::Rights;
use serde::Deserialize;

use crate::{Started, advisory};

/// The first words by which a fault names the faulty part, apart from a link.
const FAULT_KINDS: [&str; 8] = [
    "backup:",
    "clock:",
    "disk:",
    "half-working:",
    "metadata:",
    "partition",
    "partitions:",
    "tier:",
];

#[derive(Deserialize)]
pub(super) struct Findings {
    /// The faults that leave a node ready: those of the core, of the links and of the backups.
    /// `/readyz` omits the last two, whose cause usually lies outside the cluster. A new kind of
    /// fault belongs in [`advisory`] instead.
    pub(super) degraded: Vec<String>,
    pub(super) advisories: BTreeSet<Advisory>,
    /// The texts of both lists with their topic names. A status leaves out an empty list.
    #[serde(default)]
    pub(super) marked_texts: Vec<TopicText>,
}

impl Findings {
    pub(super) fn of(node: &Started) -> Self {
        let mut marked_texts = node.core.degraded();
        if let Some(links) = &node.links {
            marked_texts.extend(links.faults());
        }
        if let Some(backups) = &node.backups {
            marked_texts.extend(backups.backup_fault());
        }
        let degraded = marked_texts.iter().map(ToString::to_string).collect();

        let mut advisories = BTreeSet::new();
        for (severity, text) in advisory::of_node(node) {
            advisories.insert(Advisory {
                severity,
                text: text.to_string(),
            });
            marked_texts.push(text);
        }

        Self {
            degraded,
            advisories,
            marked_texts,
        }
    }

    /// Hides the topics that the caller may not describe.
    pub(super) fn shown_to(mut self, rights: Rights<'_>) -> Self {
        let marked = std::mem::take(&mut self.marked_texts);
        for fault in &mut self.degraded {
            let kind = kind_of(fault);
            rights.redact_text(fault, &marked, &kind);
        }
        for mut advisory in std::mem::take(&mut self.advisories) {
            rights.redact_text(&mut advisory.text, &marked, "an advisory");
            self.advisories.insert(advisory);
        }
        self
    }
}

/// Returns the words that stand for an unmarked fault. They keep the beginning by which the health
/// and `cluster health --nodes` classify the fault.
fn kind_of(fault: &str) -> String {
    let mut words = fault.split(' ');
    match (words.next(), words.next()) {
        (Some("link"), Some(name)) => format!("link {name} has a fault"),
        (Some(first), _) if FAULT_KINDS.contains(&first) => format!("{first} fault"),
        _ => "a fault".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unmarked_fault_keeps_its_kind_and_no_topic() {
        for (fault, kind) in [
            ("link a is blocked: topic ward", "link a has a fault"),
            ("backup: there is no topic ward", "backup: fault"),
            ("partition ward-0: failed", "partition fault"),
            ("ward: failed", "a fault"),
        ] {
            assert_eq!(kind_of(fault), kind);
        }
    }

    #[test]
    fn a_status_without_marked_texts_is_read() {
        let status = r#"{"ready": true, "degraded": ["disk: full"], "advisories": []}"#;
        let findings: Findings = serde_json::from_str(status).unwrap();
        assert_eq!(findings.degraded, ["disk: full"]);
        assert!(findings.marked_texts.is_empty());
    }
}
