//! `mainstem mqtt top`.

use std::{process::ExitCode, time::Duration};

use clap::Args;
use mainstem_admin_types::mqtt::{DeviceRate, MqttTopicRate, Ranking};
use mainstem_process::escape;
use serde::Serialize;
use serde_json::json;

use crate::{
    remote_command::{CommandError, client::Client, listing, options::ConnectionOptions, output},
    units,
};

#[derive(Debug, Args)]
pub(crate) struct TopArguments {
    /// Rank the MQTT topics under this filter, or all of them, by the last 10 seconds. Needs the
    /// rights of a subscriber.
    #[arg(long, value_name = "FILTER", num_args = 0..=1, default_missing_value = "#")]
    topics: Option<String>,
    /// Measure the devices for this long, from 100ms to 5s [default: 500ms]. A device with fewer
    /// than two messages in that time has no rate, and is ranked by its total.
    #[arg(long, value_name = "DURATION", conflicts_with = "topics", value_parser = units::duration)]
    window: Option<Duration>,
    /// Print at most this many, up to 500 [default: 20].
    #[arg(long, value_name = "N")]
    limit: Option<u32>,
}

fn device_line(device: &DeviceRate) -> String {
    format!(
        "client_id={} messages_in_per_s={} bytes_in_per_s={} messages_in={} \
         messages_out_per_s={} address={} node={}",
        escape::value(&device.client_id),
        listing::number(device.messages_in_per_second),
        listing::number(device.bytes_in_per_second.map(f64::round)),
        device.messages_in,
        listing::number(device.messages_out_per_second),
        device.address,
        device.node,
    )
}

fn topic_line(rate: &MqttTopicRate) -> String {
    let topic = escape::value(&rate.topic);
    format!(
        "topic={topic} messages_per_s={:.1}",
        rate.messages_per_second
    )
}

fn show<T: Serialize>(
    options: &ConnectionOptions,
    ranking: &Ranking<T>,
    line: fn(&T) -> String,
) -> Result<ExitCode, CommandError> {
    listing::warn_of(ranking.unreachable.clone(), &mut Vec::new());
    output::note_if_empty(options, &ranking.items, "nothing to list");
    let code = output::show(options, ranking, |ranking| {
        ranking.items.iter().map(line).collect()
    })?;
    if output::has_tables() && !options.json {
        let window = units::readable_duration(Duration::from_millis(ranking.window_ms));
        eprintln!("mainstem: the rates are those of the last {window}");
    }
    Ok(code)
}

impl TopArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let limit = self.limit.map(|limit| limit.to_string());
        let Some(filter) = &self.topics else {
            let window_ms = self.window.map(|window| window.as_millis().to_string());
            let query = json!({ "window_ms": window_ms, "limit": limit });
            let ranking = client.look_up("/api/v1/mqtt/top/devices", &query)?;
            return show(options, &ranking, device_line);
        };
        let query = json!({ "filter": filter, "limit": limit });
        let ranking: Ranking<_> = client.look_up("/api/v1/mqtt/top/topics", &query)?;
        if !ranking.complete {
            output::warn(
                "partial result: not all messages could be read, so the rates are lower bounds; \
                 try a narrower filter",
            );
        }
        show(options, &ranking, topic_line)
    }
}
