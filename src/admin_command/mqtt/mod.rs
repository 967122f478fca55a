//! `mainstem mqtt`. Each module has the arguments of one subcommand and what it prints.

use std::process::ExitCode;

use clap::Subcommand;

use super::{Action, CommandError, options::ConnectionOptions};

#[derive(Debug, Subcommand)]
pub(crate) enum MqttAction {}

// === impl MqttAction ===

impl Action for MqttAction {
    fn run(&self, _options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match *self {}
    }
}
