//! The bodies of the service `MQTT_ADMIN`, by which the node that an operator asks queries every
//! broker.

use std::sync::Arc;

use mainstem_admin_types::{
    common::Error,
    mqtt::{
        Client, Device, DeviceRate, LastDisconnect, ListedDevice, ListedTrace, MoveClients,
        NodeClients, Selection, Session, SharedSubscription, Subscription,
    },
};
use mainstem_broker_core::{
    Core,
    query::{
        fanout::{self, Answers, Responder},
        page::{Range, Scan},
    },
};
use mainstem_env::BoxFuture;
use mainstem_peers::Service;
use serde::{Deserialize, Serialize};

use super::{
    AdminParts, MqttAdmin,
    address::AddressPattern,
    device_list::DeviceSearch,
    fleet::NodeFleet,
    recipients::NodeRecipients,
    tracer::{Cursor, Definition, Recorded},
    trouble::node::{TroubleAnswer, TroubleRequest},
};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    Clients(Selection, Range),
    Sessions(Selection, Range),
    Subscriptions {
        client_id: Option<String>,
        topic: Option<String>,
        range: Range,
    },
    /// Asks a node to measure the shared subscriptions that it coordinates among these filters.
    Shared(Vec<String>),
    Session(String),
    Device(String),
    Trouble(TroubleRequest),
    Kick(String),
    Delete(String),
    /// Starts a client's packet trace on the receiving node unless the trace is running, and reads
    /// the events after the cursor.
    Trace(Definition, Cursor),
    StopTrace(String),
    /// Asks a node for the traces that it has.
    Traces,
    /// Asks a node which of its sessions would get a message.
    Recipients {
        topic: String,
        qos: u8,
    },
    /// Asks a node to measure its connections, and to return the busiest.
    Busiest {
        window_ms: u64,
        limit: usize,
    },
    /// Asks for the part of `Devices` that is at an address.
    DevicesAt(AddressPattern, DeviceSearch),
    /// Cancels delayed messages by id.
    CancelDelayed(Vec<String>),
    /// Asks a node for a page of its MQTT sessions, each with the count of waiting messages.
    Devices(DeviceSearch),
    /// Asks for the last disconnect of each client id.
    LastDisconnects(Vec<String>),
    /// Asks a node for its numbers of online and offline MQTT sessions and of waiting messages.
    Fleet,
    /// Asks a node for its number of connected clients, for a rebalance.
    CountClients,
    /// Takes or renews the lease of the rebalance with this number.
    RenewRebalance(u32),
    MoveClients(MoveClients),
    /// Asks a node to end the sessions of a banned user, and to forget the user's incidents.
    Retire {
        name: String,
        is_dry_run: bool,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    Clients(Scan<Client>),
    Sessions(Scan<Session>),
    Subscriptions(Scan<Subscription>),
    Shared(Vec<SharedSubscription>),
    Session(Box<Session>),
    Device(Box<Device>),
    Trouble(TroubleAnswer),
    Devices(Scan<ListedDevice>),
    /// The answering node's last disconnect of each requested client id, in the order of the
    /// request. `None` where the node remembers none.
    LastDisconnects(Vec<Option<LastDisconnect>>),
    Fleet(NodeFleet),
    Events(Recorded),
    Traces(Vec<ListedTrace>),
    /// The number of delayed messages that are cancelled, and the number that are being published.
    Cancelled(usize, usize),
    Recipients(NodeRecipients),
    Busiest(Vec<DeviceRate>),
    ClientCount(NodeClients),
    /// The number of clients that a step of a rebalance has disconnected.
    Moved(usize),
    /// The number of persistent sessions that a retirement has found.
    Retired(usize),
    Done,
    /// The answering node does not have the session, connection or trace that the operator's
    /// request names.
    Absent,
}

impl Responder for AdminParts {
    const SERVICE: Service = Service::MQTT_ADMIN;
    type Request = Request;
    type Answer = Answer;

    fn core(&self) -> &Arc<Core> {
        &self.core
    }

    fn answer(self: Arc<Self>, request: Request) -> BoxFuture<'static, Result<Answer, Error>> {
        Box::pin(async move { MqttAdmin(self).answer(request).await })
    }
}

impl MqttAdmin {
    pub(super) async fn ask_all(&self, request: Request) -> Answers<Answer> {
        fanout::ask_all(&self.0, request).await
    }
}

// === impl Answer ===

impl Answer {
    pub(super) fn into_clients(self) -> Option<Scan<Client>> {
        match self {
            Self::Clients(scan) => Some(scan),
            _ => None,
        }
    }

    pub(super) fn into_sessions(self) -> Option<Scan<Session>> {
        match self {
            Self::Sessions(scan) => Some(scan),
            _ => None,
        }
    }

    pub(super) fn into_subscriptions(self) -> Option<Scan<Subscription>> {
        match self {
            Self::Subscriptions(scan) => Some(scan),
            _ => None,
        }
    }

    pub(super) fn into_session(self) -> Option<Session> {
        match self {
            Self::Session(session) => Some(*session),
            _ => None,
        }
    }

    pub(super) fn into_events(self) -> Option<Recorded> {
        match self {
            Self::Events(recorded) => Some(recorded),
            _ => None,
        }
    }

    pub(super) fn into_traces(self) -> Option<Vec<ListedTrace>> {
        match self {
            Self::Traces(traces) => Some(traces),
            _ => None,
        }
    }

    pub(super) fn into_done(self) -> Option<()> {
        matches!(self, Self::Done).then_some(())
    }
}
