//! `mainstem mqtt`. Each module defines the arguments and the output of one subcommand.

mod delayed;
mod device;
mod publish;
mod rebalance;
mod retained;
mod route;
mod sessions;
mod shared;
mod top;
mod trace;
mod troubled;

use std::process::ExitCode;

use clap::Subcommand;

use self::{
    delayed::DelayedArguments,
    publish::PublishArguments,
    retained::RetainedArguments,
    sessions::{Selection, SessionsArguments, SubscriptionsArguments},
    trace::TraceArguments,
    troubled::TroubledArguments,
};
use super::{
    Action, CommandError, options::ConnectionOptions, telemetry::TreeArguments,
    topic::SubscribeArguments,
};

#[derive(Debug, Subcommand)]
pub(crate) enum MqttAction {
    /// Choose the Kafka topics and keys of MQTT topics.
    #[command(subcommand)]
    Route(route::RouteAction),
    /// List the connected clients of all nodes, by client id.
    Clients(Selection),
    /// List the sessions of all nodes, online and offline, or show or delete one.
    Sessions(SessionsArguments),
    /// List the devices that are lost, rejected, flapping or otherwise in trouble, and say why.
    Troubled(TroubledArguments),
    /// Explain the state of one client, and show its session, subscriptions, backlog and rights.
    Device {
        /// The client id.
        client_id: String,
    },
    /// List the subscriptions of all sessions, by client id and filter.
    Subscriptions(SubscriptionsArguments),
    /// List the retained messages by topic, or show or delete one.
    Retained(RetainedArguments),
    /// List the delayed messages in the order in which they are due, or cancel them.
    Delayed(DelayedArguments),
    /// Close a client's connection, at whichever node it is.
    ///
    /// An MQTT 5 client gets DISCONNECT 0x98. Its will is published, its session stays, and it may
    /// connect again: `mainstem ban` keeps it out. Fails if it is not connected.
    Kick {
        /// The client id.
        client_id: String,
    },
    /// Move just enough clients to even out the nodes, for example after a rolling restart.
    ///
    /// A move disconnects a client, which publishes its will and ends a clean session. Clients move
    /// at mqtt.drain.clients.per.second, and none moves twice. Gateways are balanced apart from
    /// brokers. Fails if the clients keep returning to the same nodes. Needs Alter on Cluster.
    Rebalance(rebalance::RebalanceArguments),
    /// Publish one message, and wait until it is durable. Needs Write on its topic.
    ///
    /// With Describe on Cluster, it says how many sessions will get the message, and warns on
    /// standard error if none will.
    Publish(PublishArguments),
    /// Print the messages that a topic filter matches as they arrive, until Ctrl-C.
    ///
    /// It reads the log through the admin listener, so it has no session, and gets no retained
    /// messages and no $SYS topics. A terminal gets the time, the topic and the payload, and a pipe
    /// gets the payloads as they are. With --json each message is one line.
    Subscribe(SubscribeArguments),
    /// Rank the connected devices, or the MQTT topics, by messages per second.
    Top(top::TopArguments),
    /// Print the packets of one client id at all nodes, and why its connections close.
    ///
    /// Payloads are cut at 256 bytes, and need Read on their topic. Passwords and authentication data
    /// are never shown. With --json each event is one line.
    Trace(TraceArguments),
    /// List the MQTT topics under a filter, with the number of stored messages and the last value.
    Tree(TreeArguments),
}

// === impl MqttAction ===

impl Action for MqttAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::Route(action) => action.run(options),
            Self::Clients(selection) => sessions::clients(selection, options),
            Self::Sessions(arguments) => arguments.run(options),
            Self::Troubled(arguments) => arguments.run(options),
            Self::Device { client_id } => device::show(client_id, options),
            Self::Subscriptions(arguments) => arguments.run(options),
            Self::Retained(arguments) => arguments.run(options),
            Self::Delayed(arguments) => arguments.run(options),
            Self::Kick { client_id } => sessions::kick(client_id, options),
            Self::Rebalance(arguments) => arguments.run(options),
            Self::Publish(arguments) => arguments.run(options),
            Self::Subscribe(arguments) => arguments.run(options),
            Self::Top(arguments) => arguments.run(options),
            Self::Trace(arguments) => arguments.run(options),
            Self::Tree(arguments) => arguments.run(options),
        }
    }
}
