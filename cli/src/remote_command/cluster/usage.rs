//! `mainstem cluster usage`.

use std::process::ExitCode;

use clap::Args;
use mainstem_admin_types::operator::{NodeSample, NodeUsage, Reports};
use mainstem_process::escape;
use serde::{Serialize, de::DeserializeOwned};

use crate::remote_command::{
    CommandError, client::Client, listing, options::ConnectionOptions, output,
};

#[derive(Debug, Args)]
pub(crate) struct UsageArguments {
    /// Print one line for each node and minute of the last 24 hours.
    #[arg(long)]
    history: bool,
}

fn figures(sample: &NodeSample) -> String {
    format!(
        "{} {} {} dropped_messages={} failed_logins={}",
        output::size("memory", Some(sample.memory_bytes)),
        output::size("disk_size", Some(sample.disk_size_bytes)),
        output::size("disk_available", Some(sample.disk_available_bytes)),
        sample.dropped_messages,
        sample.failed_logins,
    )
}

fn usage_line(usage: &NodeUsage) -> String {
    format!(
        "node={} version={} cpu_percent={:.1} {}",
        usage.sample.traffic.node,
        escape::value(&usage.version),
        usage.cpu_percent,
        figures(&usage.sample),
    )
}

fn sample_line(sample: &NodeSample) -> String {
    let kafka = &sample.traffic.kafka;
    let mqtt = &sample.traffic.mqtt;
    format!(
        "node={} time={} connections={} records_in={} records_out={} cpu_seconds={:.2} {}",
        sample.traffic.node,
        listing::time(Some(sample.traffic.time_ms)),
        kafka.connections + mqtt.connections,
        kafka.records_in + mqtt.records_in,
        kafka.records_out + mqtt.records_out,
        sample.cpu_seconds,
        figures(sample),
    )
}

fn show<T: Serialize + DeserializeOwned>(
    options: &ConnectionOptions,
    path: &str,
    line: fn(&T) -> String,
) -> Result<ExitCode, CommandError> {
    let reports: Reports<T> = Client::new(options)?.get(path)?;
    listing::warn_of(reports.unreachable.clone(), &mut Vec::new());
    output::show(options, &reports, |reports| {
        reports.items.iter().map(line).collect()
    })
}

impl UsageArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        if self.history {
            show(options, "/api/v1/cluster/history", sample_line)
        } else {
            show(options, "/api/v1/cluster/usage", usage_line)
        }
    }
}
