//! The definitions of links, which are the connections that the cluster opens to other brokers.
//! Links exist from feature level 3.

use std::sync::Arc;

use mainstem_record::{Offset, PartitionId};
use serde::{Deserialize, Serialize};

use crate::{Applied, ApplyError, FeatureLevel, Image};

/// The maximum number of links in a cluster.
pub const LINKS_MAX: usize = 100;

/// The options that an operator has chosen for a link. Secrets are named by file, and never stored
/// here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LinkSpec {
    /// The remote's URL: `mqtt`, `mqtts`, `kafka` or `kafkas`, then `://` and comma-separated
    /// hosts.
    pub url: String,
    /// The filters or topics to send, without the prefix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub out: Vec<String>,
    /// The filters or topics to receive, without the prefix.
    #[serde(rename = "in", skip_serializing_if = "Vec::is_empty")]
    pub inbound: Vec<String>,
    /// The prefix of the topic names in this cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub local_prefix: String,
    /// The prefix of the topic names at the remote.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remote_prefix: String,
    /// The start position: `now`, `earliest`, or milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The user name at the remote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The file whose first line is the password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_file: Option<String>,
    /// The PEM file of the CAs to trust instead of the system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// The PEM file of the client certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<String>,
    /// The PEM file of the client certificate's private key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The protocols to offer in the TLS handshake.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub alpn: Vec<String>,
    /// The local user whose ACLs bind the link.
    #[serde(rename = "as", skip_serializing_if = "Option::is_none")]
    pub local_user: Option<String>,
    /// The maximum number of messages that the link sends per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_messages_per_second: Option<u64>,
    /// The maximum number of message bytes that the link sends per second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes_per_second: Option<u64>,
    /// MQTT: `5` or `3.1.1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// MQTT: the QoS of the link's publishes and subscriptions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub qos: Option<u8>,
    /// The client id at the remote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// MQTT: the keep alive in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_alive: Option<u16>,
    /// MQTT: the most unacknowledged messages in each direction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_inflight: Option<u16>,
    /// MQTT: whether the link clears RETAIN on every message that it sends.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_retain: bool,
    /// Kafka: `PLAIN`, `SCRAM-SHA-256`, `SCRAM-SHA-512` or `OAUTHBEARER`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sasl_mechanism: Option<String>,
    /// Kafka: whether the link creates missing topics.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub create_topics: bool,
    /// The handling of a message that the remote rejects: `block` or `set-aside`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_reject: Option<String>,
    /// `rustls` or `openssl`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_provider: Option<String>,
    /// MQTT: the size of the largest packet that the remote takes, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_packet_size: Option<u32>,
    /// MQTT: the topic at the remote that holds 1 while the link is connected, and otherwise 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_topic: Option<String>,
    /// MQTT: whether the link takes the URL's hosts in turn, instead of preferring the first.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub round_robin: bool,
    /// MQTT 3.1.1: whether the link logs in as an ordinary client, without the bridge bit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_bridge_bit: bool,
    /// MQTT 5: the properties that the link does not send.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub drop_properties: Vec<String>,
    /// The age in seconds beyond which a record is not sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_age: Option<u32>,
    /// MQTT: the filters, without the prefix, whose messages do not wait for a connection.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub live: Vec<String>,
    /// MQTT: whether no message that was published at QoS 0 waits for a connection.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub live_qos0: bool,
    /// Kafka: the extensions of `OAUTHBEARER`, each as `NAME=VALUE`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sasl_extension: Vec<String>,
    /// MQTT: whether each connection has a session of its own, which ends with it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub clean_session: bool,
    /// The name that the remote's certificate must have, instead of the host of the URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_server_name: Option<String>,
    /// MQTT: the topic in this cluster that holds 1 while the link is connected, and otherwise 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_state_topic: Option<String>,
}

impl LinkSpec {
    /// The lowest feature level at which every node understands these options.
    pub fn feature_level(&self) -> FeatureLevel {
        let needs_level_4 = self.on_reject.is_some()
            || self.tls_provider.is_some()
            || self.max_packet_size.is_some()
            || self.state_topic.is_some()
            || self.round_robin
            || self.no_bridge_bit
            || !self.drop_properties.is_empty()
            || self.sasl_mechanism.as_deref() == Some("OAUTHBEARER");
        let needs_level_5 = self.max_age.is_some()
            || !self.live.is_empty()
            || self.live_qos0
            || !self.sasl_extension.is_empty();
        let needs_level_9 = self.clean_session
            || self.tls_server_name.is_some()
            || self.local_state_topic.is_some();

        if needs_level_9 {
            FeatureLevel::V9
        } else if needs_level_5 {
            FeatureLevel::V5
        } else if needs_level_4 {
            FeatureLevel::V4
        } else {
            FeatureLevel::V3
        }
    }
}

/// A link as stored in the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// A random id, which distinguishes the link's positions from the positions of an earlier link
    /// with the same name.
    pub id: u64,
    /// A counter that grows with each change.
    pub revision: u64,
    pub spec: LinkSpec,
    /// True if the link stays disconnected.
    pub paused: bool,
    /// The time at which the link was added, in milliseconds since the Unix epoch.
    pub created_ms: i64,
    /// The offset in each local partition below which the link sends nothing. The list is sorted.
    pub starts: Vec<(PartitionId, Offset)>,
    /// The start positions of a Kafka link in remote topics, which override `from`.
    #[serde(default)]
    pub remote_starts: std::collections::BTreeMap<String, RemoteStart>,
}

/// The end offsets of a remote topic at the time when the topic was added to a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteStart {
    /// The remote topic's id, or zeros if the remote has no topic ids.
    pub topic_id: [u8; 16],
    /// The offsets by partition index. A partition that is not listed is read from its start.
    pub offsets: Vec<i64>,
}

/// Adds, replaces or removes a link, by compare-and-set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterLink {
    pub name: String,
    /// The id and revision that the proposer has seen; `None` for a new link.
    pub expected: Option<(u64, u64)>,
    /// The new definition. `None` removes the link.
    pub link: Option<Arc<Link>>,
}

pub(crate) fn alter(image: &mut Image, change: &AlterLink) -> Result<Applied, ApplyError> {
    let present = image.links.get(&change.name);
    if present == change.link.as_ref() {
        return Ok(Applied::ConfigsAltered);
    }
    if present.map(|link| (link.id, link.revision)) != change.expected {
        let name = change.name.clone();
        return Err(ApplyError::LinkChanged { name });
    }
    if present.is_none() && image.links.len() >= LINKS_MAX {
        return Err(ApplyError::TooManyLinks { limit: LINKS_MAX });
    }
    match &change.link {
        Some(link) => image.links.insert(change.name.clone(), link.clone()),
        None => image.links.remove(&change.name),
    };
    Ok(Applied::ConfigsAltered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, apply, snapshot};

    fn change(name: &str, expected: Option<u64>, revision: u64) -> Command {
        Command::AlterLink(AlterLink {
            name: name.to_owned(),
            expected: expected.map(|revision| (7, revision)),
            link: Some(Arc::new(Link {
                id: 7,
                revision,
                spec: LinkSpec::default(),
                paused: false,
                created_ms: 0,
                starts: Vec::new(),
                remote_starts: Default::default(),
            })),
        })
    }

    #[test]
    fn links_change_by_compare_and_set_within_their_limit() {
        let mut image = Image::default();
        assert_eq!(change("0", None, 0).feature_level(), FeatureLevel::V3);
        for number in 0..LINKS_MAX {
            apply(&mut image, 1, &change(&number.to_string(), None, 0)).unwrap();
        }
        assert!(apply(&mut image, 2, &change("more", None, 0)).is_err());
        for _repeat in 0..2 {
            apply(&mut image, 3, &change("0", Some(0), 1)).unwrap();
        }
        assert!(apply(&mut image, 4, &change("0", Some(0), 2)).is_err());
        let bytes = snapshot::encode(&image).unwrap();
        assert_eq!(snapshot::decode(&bytes).unwrap(), image);
    }
}
