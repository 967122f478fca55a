//! The responses that explain why a device is missing, or misses messages.

use std::{net::IpAddr, num::NonZeroU32};

use serde::{Deserialize, Serialize};

use crate::{
    common::{Page, Unreachable},
    name_search::NameSearch,
    security::Denial,
};

/// The state of a device. Every state other than `Online` and `Offline` counts as trouble.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceState {
    Online,
    /// The client or an operator has ended the last connection, or the reason is unknown.
    Offline,
    /// The last connection has broken, and the device has not come back.
    Lost,
    /// The device is offline, and its last CONNECT was rejected.
    Rejected,
    /// The device keeps connecting and disconnecting.
    Flapping,
    /// Connections keep taking the client id from each other.
    SharedId,
    /// The ACLs withhold topics that the online device has subscribed to.
    Withheld,
    /// A quota pauses the device's connection.
    Throttled,
    /// The publishes of the device's present or last connection are all denied or invalid.
    Failing,
    /// The online device has not published for a given time. Only a listing that names such a time
    /// has this state.
    Silent,
}

/// The state of a device, with the explanation.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeviceVerdict {
    pub state: DeviceState,
    /// The time of the event behind the verdict, such as the loss. `None` if the time is unknown.
    pub at_ms: Option<i64>,
    /// One sentence for a person. The sentence can contain names that a client has chosen.
    pub text: String,
}

/// The verdict on one device, with the facts behind the verdict.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnosis {
    /// `None` if no node knows the client id.
    pub verdict: Option<DeviceVerdict>,
    /// Up to 1,000 subscriptions that the caller may see, beginning with the withheld ones.
    pub subscriptions: Vec<GrantedSubscription>,
    /// The remembered ends of connections, newest first.
    pub disconnects: Vec<ConnectionEnd>,
    /// The last rejected CONNECT with this client id, which anyone may have sent.
    pub last_rejection: Option<RejectedConnect>,
}

/// A subscription, and the effect of the present ACLs on the subscription.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GrantedSubscription {
    pub filter: String,
    pub qos: u8,
    pub grant: Grant,
    /// The filters that remain of a narrowed subscription. Empty for the other grants, and if the
    /// caller may not see all remaining filters.
    pub narrowed_to: Vec<String>,
}

/// The part of a subscription's topics that the ACLs let through.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Grant {
    Allowed,
    /// The Allows cover only a part of the filter.
    Narrowed,
    /// A Deny covers a part of the filter.
    PartlyDenied,
    Denied,
}

/// The end of one MQTT connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConnectionEnd {
    pub at_ms: i64,
    pub node: i32,
    /// The `reason` label of `mainstem_mqtt_disconnects_total`, or `node_lost`.
    pub reason: String,
    /// The client's IP address. `None` if the address is not remembered.
    pub host: Option<IpAddr>,
}

/// The data that a node has sent on one MQTT connection, which may explain why the client dropped it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct SentPackets {
    /// The number of packets, including CONNACK.
    pub count: u32,
    pub largest_bytes: u32,
    /// True if the session tickets of a TLS 1.3 handshake came before the packets, and the client
    /// has sent no packet after its CONNECT.
    pub has_unanswered_tickets: bool,
}

/// A CONNECT that a node has rejected.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RejectedConnect {
    pub at_ms: i64,
    pub node: i32,
    /// The audit log's label of a failed login, or the reason string of the CONNACK.
    pub reason: String,
    pub host: IpAddr,
    /// The user name that the client has claimed. `None` without a name.
    pub user: Option<String>,
}

/// The criteria that select the devices in a listing of troubled devices.
#[derive(Debug, Default)]
pub struct TroubleSelection {
    /// The start of the client id.
    pub prefix: String,
    /// A part of the client id.
    pub search: NameSearch,
    /// `None` selects every kind of trouble.
    pub state: Option<DeviceState>,
    /// `None` selects the devices with and without a session.
    pub has_session: Option<bool>,
    /// Selects instead the connected devices that have not published for this many seconds. Must
    /// not be combined with `state` or `has_session`.
    pub silent_seconds: Option<NonZeroU32>,
}

/// An entry of the list of troubled devices.
#[derive(Debug, Serialize, Deserialize)]
pub struct TroubledDevice {
    pub client_id: String,
    pub has_session: bool,
    pub verdict: DeviceVerdict,
}

/// A page of the list of troubled devices.
#[derive(Debug, Serialize, Deserialize)]
pub struct TroubledPage {
    #[serde(flatten)]
    pub page: Page<TroubledDevice>,
    /// True if a node has evicted incidents of a listed state, so that devices may be missing.
    pub evicted: bool,
    /// As [`TroubleSummary::covered_seconds`].
    pub covered_seconds: Option<u64>,
}

/// The cluster's numbers of troubled devices, and the waves that need attention.
#[derive(Debug, Serialize, Deserialize)]
pub struct TroubleSummary {
    /// One count for each state that counts as trouble.
    pub counts: Vec<TroubleCount>,
    pub waves: Vec<Wave>,
    /// The time for which all lost devices are known, because a node forgets its losses when it
    /// restarts. `None` if that is the whole 7 days.
    pub covered_seconds: Option<u64>,
    pub unreachable: Vec<Unreachable>,
}

/// The number of devices in one state.
#[derive(Debug, Serialize, Deserialize)]
pub struct TroubleCount {
    pub state: DeviceState,
    pub devices: usize,
    /// False if `devices` is only a lower bound.
    pub complete: bool,
}

/// An unusual number of recent losses, failed logins or takeovers.
#[derive(Debug, Serialize, Deserialize)]
pub struct Wave {
    pub kind: WaveKind,
    pub count: usize,
    pub text: String,
}

/// The events that a [`Wave`] consists of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaveKind {
    Losses,
    FailedLogins,
    Takeovers,
}

/// The recent failures that are not denied operations. Both lists begin with the newest entry.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessFailures {
    /// The failed logins of all protocols. `operation` is the method, and `resource` the reason.
    pub failed_logins: Vec<Denial>,
    /// The granted subscriptions from which the ACLs withhold topics.
    pub narrowed_subscriptions: Vec<Denial>,
}

impl DeviceState {
    /// The states that count as trouble.
    pub const TROUBLES: [Self; 7] = [
        Self::Lost,
        Self::Rejected,
        Self::Flapping,
        Self::SharedId,
        Self::Withheld,
        Self::Throttled,
        Self::Failing,
    ];

    /// The state's name in JSON and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Online => "online",
            Self::Offline => "offline",
            Self::Lost => "lost",
            Self::Rejected => "rejected",
            Self::Flapping => "flapping",
            Self::SharedId => "shared_id",
            Self::Withheld => "withheld",
            Self::Throttled => "throttled",
            Self::Failing => "failing",
            Self::Silent => "silent",
        }
    }
}

impl Grant {
    /// The grant's name in JSON, in traces and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Narrowed => "narrowed",
            Self::PartlyDenied => "partly_denied",
            Self::Denied => "denied",
        }
    }
}
