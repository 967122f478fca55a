//! `mainstem mqtt troubled` lists the devices that are in trouble, each with the explanation.

use std::{cell::Cell, process::ExitCode};

use clap::Args;
use mainstem_broker::mqtt_api::{DeviceState, TroubleSummary, TroubledDevice, TroubledPage};
use mainstem_process::escape;
use serde_json::json;

use crate::remote_command::{
    CommandError,
    client::Client,
    listing::{self, PageArguments, time},
    options::ConnectionOptions,
    output,
};

/// The width to which a terminal's client ids are padded.
const CLIENT_ID_WIDTH: usize = 16;

#[derive(Debug, Args)]
pub(crate) struct TroubledArguments {
    /// Only the devices in this state.
    #[arg(long, value_parser = DeviceState::ALL_TROUBLES.map(DeviceState::name))]
    state: Option<String>,
    /// Only the devices whose client id starts with this.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Count the devices in each state, and print any wave of losses, failed logins or takeovers.
    #[arg(long, conflicts_with_all = ["state", "prefix", "limit", "all", "cursor"])]
    summary: bool,
    #[command(flatten)]
    page: PageArguments,
}

fn device_line(device: &TroubledDevice) -> String {
    let client_id = escape::value(&device.client_id);
    let verdict = &device.verdict;
    if output::has_tables() {
        // A table would cut the sentence.
        return format!(
            "{client_id:CLIENT_ID_WIDTH$}  {}",
            escape::line(&verdict.text)
        );
    }
    format!(
        "client_id={client_id} state={} at={} has_session={} verdict={}",
        verdict.state.name(),
        time(verdict.at_ms),
        device.has_session,
        escape::quoted(&verdict.text),
    )
}

fn summary_lines(summary: &TroubleSummary) -> Vec<String> {
    let counts = summary.counts.iter().map(|count| {
        let state = count.state.name();
        format!(
            "state={state} devices={} complete={}",
            count.devices, count.complete
        )
    });
    let waves = summary
        .waves
        .iter()
        .map(|wave| format!("needs attention: {}", escape::line(&wave.text)));
    counts.chain(waves).collect()
}

impl TroubledArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        if self.summary {
            let summary: TroubleSummary = client.get("/api/v1/mqtt/troubled/summary")?;
            listing::warn_of(summary.unreachable.clone(), &mut Vec::new());
            return output::show(options, &summary, summary_lines);
        }
        let has_warned = Cell::new(false);
        let fetch = |(limit, cursor)| {
            let query = json!({
                "state": self.state, "prefix": self.prefix, "limit": limit, "cursor": cursor,
            });
            let found: TroubledPage = client.look_up("/api/v1/mqtt/troubled", &query)?;
            if found.evicted && !has_warned.replace(true) {
                output::warn("devices may be missing, because a node has evicted older entries");
            }
            Ok(found.page)
        };
        self.page.list(options, fetch, device_line)
    }
}
