//! A node's report of its compared settings, and the differences between the nodes' reports.
//!
//! The values are tags that are keyed with `cluster.secret`. A node with `cluster.second.secret`
//! sends a second set under that key, and the reader takes the set that matches its own secret.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use mainstem_broker::security::comparison_tag;
use mainstem_config::{ComparedSetting, Secret};
use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};

use super::{VERSION, mount_points::MountPointsByNode};
use crate::Started;

/// The maximum number of other nodes that the text of a difference lists.
const NODES_LISTED_MAX: usize = 5;
/// The name under which an empty value is tagged to tell which secret has keyed a report's tags.
const SECRET_MARK: &str = "cluster.secret";

/// The settings that have an effect on one node. A value may be a secret, so the report holds keyed
/// tags instead.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Report {
    settings: BTreeMap<String, TaggedValue>,
    /// The protocols that the node serves only after a login.
    needs_login: Vec<String>,
    /// Whether an MQTT listener expects a proxy that has ended the client's TLS.
    #[serde(default)]
    pub(super) is_behind_balancer: bool,
    /// The mount points that the node knows of. `None` unless they were asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) mount_points: Option<MountPointsByNode>,
    /// The tag of [`SECRET_MARK`] under the node's `cluster.second.secret`, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    second_secret_mark: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct TaggedValue {
    tag: String,
    /// The tag under the node's `cluster.second.secret`, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    second_tag: Option<String>,
    /// The protocol to which the value admits clients without a login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    admits_anonymous: Option<String>,
}

/// A setting in which one node differs from others.
pub(crate) struct Difference {
    pub(crate) node: BrokerId,
    pub(super) setting: String,
    /// The largest group of nodes that agree on another value.
    others: Vec<BrokerId>,
}

/// Returns a setting's value in force. For a file, that is a fingerprint of the loaded contents.
fn value_in_force(node: &Started, setting: &ComparedSetting) -> Vec<u8> {
    let tls_file = |role| {
        node.tls
            .iter()
            .find_map(|tls| tls.file_fingerprint(role, Path::new(&setting.value)))
    };
    let security = node.security.as_ref();
    let fingerprint = match setting.key {
        "ssl.truststore.location" => tls_file("truststore"),
        "mainstem.ssl.crl.location" => tls_file("CRL"),
        "mqtt.tls.psk.file" => tls_file("PSK file"),
        key => security.and_then(|security| security.authenticator().file_fingerprint(key)),
    };
    fingerprint.unwrap_or_else(|| {
        let image = node.core.image();
        let dynamic = image.dynamic_config(node.core.node_id(), &setting.name);
        dynamic.unwrap_or(&setting.value).clone().into_bytes()
    })
}

fn tag_under(secret: &Secret, node: &Started, name: &str, value: &[u8]) -> String {
    let tag = comparison_tag(secret, &node.core.image().cluster_id, name, value);
    format!("{tag:032x}")
}

fn tag_of(node: &Started, name: &str, value: &[u8]) -> String {
    tag_under(&node.config.cluster.secret, node, name, value)
}

fn second_tag_of(node: &Started, name: &str, value: &[u8]) -> Option<String> {
    let secret = &node.config.cluster.second_secret;
    secret.bytes().map(|_| tag_under(secret, node, name, value))
}

/// Finds the nodes whose value of a setting is not the most common one. In a tie, all nodes differ.
pub(super) fn differences(reports: &BTreeMap<BrokerId, Report>) -> Vec<Difference> {
    let names = reports.values().flat_map(|report| report.settings.keys());
    let mut found = Vec::new();
    for name in names.collect::<BTreeSet<_>>() {
        let groups = groups(reports, name);
        for (at, group) in groups.iter().enumerate() {
            let Some(others) = groups.get(usize::from(at == 0)) else {
                continue;
            };
            if others.len() < group.len() {
                continue;
            }
            // A node that lacks the listener admits nobody there, so it is never the one to differ.
            let listed = |node: &&BrokerId| reports[*node].settings.contains_key(name);
            found.extend(group.iter().filter(listed).map(|node| Difference {
                node: *node,
                setting: name.clone(),
                others: others.clone(),
            }));
        }
    }
    found
}

/// Groups the nodes by their value of the setting `name`, with the largest group first.
///
/// A listener that only one node has would never be compared. So if the setting has only one
/// value, which admits anonymous clients, the nodes that always demand a login form a second group.
fn groups(reports: &BTreeMap<BrokerId, Report>, name: &str) -> Vec<Vec<BrokerId>> {
    let mut by_tag = BTreeMap::<&str, Vec<BrokerId>>::new();
    let mut open_protocol = None;
    for (node, report) in reports {
        if let Some(value) = report.settings.get(name) {
            by_tag.entry(&value.tag).or_default().push(*node);
            open_protocol = open_protocol.or(value.admits_anonymous.as_ref());
        }
    }
    let mut groups: Vec<_> = by_tag.into_values().collect();
    if let (1, Some(protocol)) = (groups.len(), open_protocol) {
        let closed = reports.iter().filter(|(_, report)| {
            report.needs_login.contains(protocol) && !report.settings.contains_key(name)
        });
        groups.push(closed.map(|(node, _)| *node).collect());
    }
    groups.sort_by_key(|group| (std::cmp::Reverse(group.len()), group.first().copied()));
    groups
}

// === impl Report ===

impl Report {
    pub(super) fn of(node: &Started) -> Self {
        let config = &node.config;
        let is_behind_balancer = config.mqtt_listeners().iter().any(|listener| {
            listener.proxy_identity || (listener.proxy_protocol && !listener.transport.has_tls())
        });
        let mut report = Self {
            is_behind_balancer,
            second_secret_mark: second_tag_of(node, SECRET_MARK, b""),
            ..Self::default()
        };

        for setting in config.compared_settings() {
            let value = value_in_force(node, &setting);
            let tag = tag_of(node, &setting.name, &value);
            let second_tag = second_tag_of(node, &setting.name, &value);
            let tagged = report.settings.entry(setting.name).or_insert(TaggedValue {
                tag,
                second_tag,
                admits_anonymous: None,
            });
            if let Some(protocol) = setting.admits_anonymous {
                tagged.admits_anonymous = Some(protocol.to_owned());
            }
        }

        report.needs_login = config
            .protocols_that_need_login()
            .into_iter()
            .map(str::to_owned)
            .collect();
        report
    }

    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        serde_json::from_slice(body.strip_prefix(&[VERSION])?).ok()
    }

    /// Makes another node's report comparable with that of `here`. That node has accepted the
    /// `cluster.secret` of `here`, so one of its two sets of tags is keyed with that secret.
    pub(super) fn for_reader(mut self, here: &Started) -> Self {
        if self.second_secret_mark != Some(tag_of(here, SECRET_MARK, b"")) {
            return self;
        }

        for value in self.settings.values_mut() {
            if let Some(tag) = value.second_tag.take() {
                value.tag = tag;
            }
        }
        self
    }
}

// === impl Difference ===

impl Difference {
    /// Describes the difference, in words that follow the name of the node.
    pub(crate) fn predicate(&self) -> String {
        let listed = self.others.iter().take(NODES_LISTED_MAX);
        let listed: Vec<_> = listed.map(BrokerId::to_string).collect();
        let listed = listed.join(", ");
        let others = match self.others.len() {
            1 => format!("node {listed}"),
            2..=NODES_LISTED_MAX => format!("nodes {listed}"),
            count => format!("nodes {listed} and {} more", count - NODES_LISTED_MAX),
        };
        format!("differs from {others} in {}", self.setting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is one node's value of a setting. `o` admits anonymous clients. A node with `-`
    /// lacks the setting, and a node with `!` also demands a login on all of its listeners.
    fn found(values: &str) -> Vec<String> {
        let reports = (1..).zip(values.chars()).map(|(node, value)| {
            let mut report = Report::default();
            if value == '!' {
                report.needs_login.push("mqtt".to_owned());
            } else if value != '-' {
                let tagged = TaggedValue {
                    tag: value.to_string(),
                    second_tag: None,
                    admits_anonymous: (value == 'o').then(|| "mqtt".to_owned()),
                };
                report.settings.insert("k".to_owned(), tagged);
            }
            (BrokerId(node), report)
        });
        let differences = differences(&reports.collect());
        let text = |one: &Difference| format!("{} {}", one.node, one.predicate());
        differences.iter().map(text).collect()
    }

    #[test]
    fn the_minority_differs_and_in_a_tie_every_node_does() {
        assert!(found("aa-").is_empty() && found("a").is_empty());
        assert_eq!(found("baa"), ["1 differs from nodes 2, 3 in k"]);
        let tie = ["1 differs from node 3 in k", "3 differs from node 1 in k"];
        assert_eq!(found("a-b"), tie);
        let many = "8 differs from nodes 1, 2, 3, 4, 5 and 2 more in k";
        assert_eq!(found("aaaaaaab"), [many]);
    }

    #[test]
    fn a_listener_of_a_minority_differs_only_if_it_admits_anonymous_clients() {
        assert_eq!(found("!!o"), ["3 differs from nodes 1, 2 in k"]);
        assert_eq!(found("o!"), ["1 differs from node 2 in k"]);
        for values in ["!!a", "oo!", "--o"] {
            assert!(found(values).is_empty(), "{values}");
        }
    }
}
