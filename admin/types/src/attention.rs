//! The findings behind the verdict on the cluster. Each finding names what it concerns, so that the
//! console can link to the right page.

use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};

/// One finding that an operator should know of.
#[derive(Debug, Serialize, Deserialize)]
pub struct Attention {
    pub kind: Kind,
    /// The name of the link or the id of the node. `None` for the other kinds.
    pub subject: Option<String>,
    pub severity: Severity,
    /// The node that is concerned or that reports. `None` for the cluster as a whole.
    pub node: Option<i32>,
    pub text: String,
    /// Whether a rolling change may go on despite the finding, which `cluster health --nodes`
    /// therefore ignores.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub advisory: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Link,
    Backup,
    Clock,
    Partitions,
    Metadata,
    /// A finding about a node. A kind of a later release is read as this one too.
    #[serde(other)]
    Node,
}

/// The effect of a finding on the verdict, the most serious first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Impaired,
    Degraded,
    /// The finding does not change the verdict.
    Note,
}

/// A node's own advisory, as `/status` shows it.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Advisory {
    /// `Degraded` or `Note`.
    pub severity: Severity,
    pub text: String,
}

impl Attention {
    pub fn of_cluster(kind: Kind, severity: Severity, text: String) -> Self {
        Self {
            kind,
            subject: None,
            severity,
            node: None,
            text,
            advisory: false,
        }
    }

    /// Creates a finding about `node`. `predicate` continues the sentence, as in `is down`.
    pub fn of_node(node: BrokerId, severity: Severity, predicate: &str) -> Self {
        Self {
            kind: Kind::Node,
            subject: Some(node.to_string()),
            severity,
            node: Some(node.0),
            text: format!("Node {node} {predicate}"),
            advisory: false,
        }
    }

    /// Converts an advisory in a node's status.
    pub fn of_advisory(node: BrokerId, advisory: &Advisory) -> Self {
        Self {
            severity: advisory.severity,
            ..Self::of_fault(node, &advisory.text)
        }
        .into_advisory()
    }

    /// Marks the finding as an [`Advisory`], which never impairs a cluster.
    pub fn into_advisory(self) -> Self {
        Self {
            severity: self.severity.max(Severity::Degraded),
            advisory: true,
            ..self
        }
    }

    /// Converts a line of `degraded` in a node's status, whose first word names the faulty part.
    pub fn of_fault(node: BrokerId, fault: &str) -> Self {
        let mut words = fault.split(' ');
        let (kind, subject) = match words.next() {
            Some("link") => (Kind::Link, words.next().map(str::to_owned)),
            Some("backup:") => (Kind::Backup, None),
            Some("clock:") => (Kind::Clock, None),
            _ => (Kind::Node, Some(node.to_string())),
        };
        let severity = if fault.starts_with("half-working:") {
            Severity::Impaired
        } else {
            Severity::Degraded
        };
        Self {
            kind,
            subject,
            severity,
            node: Some(node.0),
            text: format!("Node {node}: {fault}"),
            advisory: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_gets_the_kind_and_subject_of_its_part() {
        for (fault, kind, subject) in [
            ("link central is blocked", Kind::Link, Some("central")),
            ("backup: the store has failed", Kind::Backup, None),
            ("clock: the host's clock is 9 s behind", Kind::Clock, None),
            ("partition link-0: failed", Kind::Node, Some("2")),
        ] {
            let finding = Attention::of_fault(BrokerId(2), fault);
            assert_eq!((finding.kind, finding.subject.as_deref()), (kind, subject));
            assert_eq!(finding.text, format!("Node 2: {fault}"));
        }
    }
}
