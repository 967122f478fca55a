//! The responses that describe many devices or retained messages at once.

use serde::{Deserialize, Serialize};

use super::{DeviceVerdict, LastDisconnect, Retained, Session};
use crate::common::{Binary, Unreachable};

/// A count of retained messages or of a session's waiting messages, which may have stopped early to
/// bound the work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageCount {
    pub messages: u64,
    /// True if all messages were counted. False if counting stopped early, so that `messages` is
    /// only a lower bound.
    pub complete: bool,
}

/// The cluster-wide numbers of online and offline MQTT sessions, and of the messages that wait for
/// the offline ones.
#[derive(Debug, Serialize, Deserialize)]
pub struct Fleet {
    /// The number of MQTT sessions in the whole cluster that have a connection now.
    pub online: usize,
    /// The number of persistent MQTT sessions in the whole cluster that have no connection now.
    pub offline: usize,
    /// The number of `offline` sessions that had been offline for over 7 days at the last count.
    #[serde(default)]
    pub dormant: usize,
    /// The cluster-wide count of the messages that wait for offline sessions, except dormant ones.
    /// `None` until every node that has answered has finished its first count.
    pub waiting: Option<FleetWaiting>,
    /// The nodes that did not answer, so that their MQTT sessions are missing from the cluster's
    /// totals.
    pub unreachable: Vec<Unreachable>,
}

/// The cluster-wide count of the messages that wait for offline MQTT sessions.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct FleetWaiting {
    /// The number of offline MQTT sessions in the whole cluster for which at least one message
    /// waits.
    pub devices: u64,
    pub messages: u64,
    /// True if the messages that wait for offline sessions were all counted. False if `devices` and
    /// `messages` are only lower bounds.
    pub complete: bool,
    /// The age of the cluster's count of waiting messages: the milliseconds since the oldest of the
    /// nodes' counts began.
    pub age_ms: u64,
}

/// An entry of the operator's list of devices: an MQTT session, with the number of waiting messages
/// and the last disconnect.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedDevice {
    #[serde(flatten)]
    pub session: Session,
    /// The number of messages that wait for this session: the [`Backlog`](super::Backlog), plus the
    /// messages in flight if the session is offline.
    pub waiting: Option<MessageCount>,
    /// The time and reason of this client's last disconnect. `None` if no node remembers one.
    pub last_disconnect: Option<LastDisconnect>,
    /// The verdict on the device. `None` unless the device is in trouble.
    pub trouble: Option<DeviceVerdict>,
}

/// A retained message with the start of the payload.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedValue {
    #[serde(flatten)]
    pub retained: Retained,
    /// The first 256 bytes of the retained message's payload. `None` if the caller may not read the
    /// message.
    pub payload: Option<Binary>,
}

/// A node in the tree of retained topics, like [`Branch`](super::Branch), with the start of the
/// payload and the number of retained messages below.
#[derive(Debug, Serialize, Deserialize)]
pub struct CountedBranch {
    /// The full MQTT topic name of this node in the tree of retained topics, including all parent
    /// levels.
    pub topic: String,
    pub has_children: bool,
    /// The retained message of exactly this topic. `None` if only topics below have retained
    /// messages.
    pub retained: Option<RetainedValue>,
    /// The number of retained messages at all levels below this topic in the tree of retained
    /// topics.
    pub below: MessageCount,
}
