//! The responses that describe many devices or retained messages at once.

use serde::{Deserialize, Serialize};

use super::{Binary, LastDisconnect, Retained, Session, Unreachable};

/// A number of messages that was counted with a bounded effort.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageCount {
    pub messages: u64,
    /// False if `messages` is only a lower bound.
    pub complete: bool,
}

/// The totals of the cluster's sessions.
#[derive(Debug, Serialize, Deserialize)]
pub struct Fleet {
    /// The number of sessions with a connection.
    pub online: usize,
    /// The number of persistent sessions without a connection.
    pub offline: usize,
    /// `None` until every node that has answered has counted once.
    pub waiting: Option<FleetWaiting>,
    /// The nodes whose sessions are missing from the totals.
    pub unreachable: Vec<Unreachable>,
}

/// The messages that wait for offline sessions.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct FleetWaiting {
    /// The number of offline sessions for which a message waits.
    pub devices: u64,
    pub messages: u64,
    /// False if both numbers are only lower bounds.
    pub complete: bool,
    /// The time since the oldest node's count began.
    pub age_ms: u64,
}

/// A session in the list of devices.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedDevice {
    #[serde(flatten)]
    pub session: Session,
    /// The session's [`Backlog`](super::Backlog), and the messages in flight if the session is
    /// offline. `None` below feature level 4.
    pub waiting: Option<MessageCount>,
    /// The end of the last connection. `None` if no node remembers one.
    pub last_disconnect: Option<LastDisconnect>,
}

/// A retained message with the start of the payload.
#[derive(Debug, Serialize, Deserialize)]
pub struct RetainedValue {
    #[serde(flatten)]
    pub retained: Retained,
    /// The first 256 bytes. `None` if the caller may not read the message.
    pub payload: Option<Binary>,
}

/// A [`Branch`](super::Branch) with a payload and a count.
#[derive(Debug, Serialize, Deserialize)]
pub struct CountedBranch {
    /// The whole topic name.
    pub topic: String,
    pub has_children: bool,
    /// The topic's own retained message.
    pub retained: Option<RetainedValue>,
    /// The retained messages of all deeper levels.
    pub below: MessageCount,
}
