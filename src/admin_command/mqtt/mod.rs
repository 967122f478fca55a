//! `mainstem mqtt`. Each module has the arguments of one subcommand and what it prints.

mod route;

use std::process::ExitCode;

use clap::Subcommand;

use super::{Action, CommandError, options::ConnectionOptions};

#[derive(Debug, Subcommand)]
pub(crate) enum MqttAction {
    /// Choose the Kafka topics and keys of MQTT topics.
    #[command(subcommand)]
    Route(route::RouteAction),
}

// === impl MqttAction ===

impl Action for MqttAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::Route(action) => action.run(options),
        }
    }
}
