//! `mainstem mqtt troubled` lists the devices that are in trouble, each with the explanation.

use std::{cell::Cell, num::NonZeroU32, process::ExitCode, time::Duration};

use clap::Args;
use mainstem_admin_types::mqtt::{DeviceState, TroubleSummary, TroubledDevice, TroubledPage};
use mainstem_process::escape;
use serde_json::json;

use crate::{
    remote_command::{
        CommandError,
        client::Client,
        listing::{self, PageArguments, time},
        options::ConnectionOptions,
        output,
    },
    units::{self, readable_duration},
};

/// The width to which a terminal's client ids are padded.
const CLIENT_ID_WIDTH: usize = 16;

#[derive(Debug, Args)]
pub(crate) struct TroubledArguments {
    /// Only the devices in this state.
    #[arg(long, value_parser = DeviceState::TROUBLES.map(DeviceState::name))]
    state: Option<String>,
    /// Instead, list the connected devices that have not published for this long, such as 15m.
    #[arg(long, value_name = "DURATION", value_parser = units::positive_seconds, conflicts_with = "state")]
    silent: Option<NonZeroU32>,
    /// Only the devices whose client id starts with this.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Only the devices whose client id contains this, in any case.
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Count the devices in each state, and print any wave of losses, failed logins or takeovers.
    #[arg(long, conflicts_with_all = ["state", "silent", "prefix", "search", "limit", "all", "cursor"])]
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

/// Says for which time the lost devices are known, if that is less than usual.
fn note_coverage(covered_seconds: Option<u64>) {
    if let Some(seconds) = covered_seconds {
        let time = readable_duration(Duration::from_secs(seconds));
        eprintln!("mainstem: lost devices are known only for the last {time}");
    }
}

impl TroubledArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        if self.summary {
            let summary: TroubleSummary = client.get("/api/v1/mqtt/troubled/summary")?;
            listing::warn_of(summary.unreachable.clone(), &mut Vec::new());
            note_coverage(summary.covered_seconds);
            return output::show(options, &summary, summary_lines);
        }

        let has_warned = Cell::new(false);
        let lists_lost = self
            .state
            .as_deref()
            .is_none_or(|state| state == DeviceState::Lost.name());
        let owes_note = Cell::new(lists_lost);

        let fetch = |(limit, cursor)| {
            let mut query = json!({
                "state": self.state, "prefix": self.prefix, "limit": limit, "cursor": cursor,
            });
            if let Some(seconds) = self.silent {
                query["silent_seconds"] = json!(seconds.to_string());
            }
            if let Some(search) = &self.search {
                query["search"] = json!(search);
            }

            let found: TroubledPage = client.look_up("/api/v1/mqtt/troubled", &query)?;
            if found.evicted && !has_warned.replace(true) {
                output::warn("devices may be missing, because a node has evicted older entries");
            }
            if owes_note.replace(false) {
                note_coverage(found.covered_seconds);
            }
            Ok(found.page)
        };
        self.page.list(options, fetch, device_line)
    }
}
