//! `mainstem topic describe`.

use std::process::ExitCode;

use clap::Args;
use mainstem_admin_types::{
    common::Unreachable,
    operator::{
        Config, Partition, Rates, Replica, Segment, SegmentState, TopicDetails, TopicRates,
    },
};
use mainstem_process::escape;
use serde::Serialize;
use serde_json::json;

use crate::remote_command::{
    CommandError,
    client::Client,
    listing::{self, number, optional, time},
    options::ConnectionOptions,
    output,
};

#[derive(Debug, Args)]
pub(crate) struct DescribeArguments {
    /// The topic's name.
    topic: String,
    /// Only this partition.
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Show the segments of each partition, newest first, and where their copies are.
    #[arg(long)]
    segments: bool,
    /// Show every config in force, also those that the topic inherits.
    #[arg(long)]
    all_configs: bool,
    /// Show the records and bytes per second, in and out, of the last minute.
    #[arg(long)]
    rates: bool,
}

#[derive(Serialize)]
struct Description {
    topic: TopicDetails,
    partitions: Vec<DescribedPartition>,
    unreachable: Vec<Unreachable>,
    /// `None` without `--rates`.
    per_second: Option<TopicRates>,
}

#[derive(Serialize)]
struct DescribedPartition {
    #[serde(flatten)]
    partition: Partition,
    /// `None` without `--segments`.
    chain: Option<Vec<Segment>>,
}

fn nodes(ids: impl Iterator<Item = i32>) -> String {
    output::list(&ids.map(|id| id.to_string()).collect::<Vec<_>>())
}

fn config_line(config: &Config) -> String {
    let name = escape::value(&config.name);
    let source = escape::value(&config.source);

    // Scripts get the plain number.
    let shown = match config.display.as_deref() {
        Some(display) if output::has_tables() => Some(display),
        _ => config.value.as_deref(),
    };
    let value = optional(shown);

    format!("  config={name} value={value} source={source}")
}

fn partition_line(partition: &Partition) -> String {
    format!(
        "  partition={} leader={} replicas={} isr={} start_offset={} end_offset={} segments={} \
         {} {} {}",
        partition.partition,
        number(partition.leader),
        nodes(partition.replicas.iter().copied()),
        nodes(partition.isr.iter().copied()),
        partition.start_offset,
        number(partition.end_offset),
        partition.segments,
        output::size("sealed", Some(partition.sealed_bytes)),
        output::size("tiered", partition.tiered_bytes),
        output::size("size", partition.size_bytes),
    )
}

fn segment_line(segment: &Segment) -> String {
    let state = match segment.state {
        SegmentState::Active => "active",
        SegmentState::Sealing => "sealing",
        SegmentState::Sealed => "sealed",
        SegmentState::Tiered => "tiered",
    };
    let copies = |is: fn(&Replica) -> bool| {
        let copies = segment.copies.iter().filter(|copy| is(copy));
        nodes(copies.map(|copy| copy.node))
    };
    format!(
        "    segment={state} base_offset={} end_offset={} bytes={} max_timestamp={} copies={} \
         incomplete={} offline={} in_store={}",
        segment.base_offset,
        number(segment.end_offset),
        number(segment.bytes),
        time(segment.max_timestamp_ms),
        copies(|_| true),
        copies(|copy| !copy.complete),
        copies(|copy| !copy.live),
        segment.in_store,
    )
}

fn lines(description: &Description) -> Vec<String> {
    let TopicDetails {
        topic,
        configs,
        disk_share_percent,
    } = &description.topic;
    let id = escape::value(&topic.id);
    let line = super::line(topic);
    let share = number(*disk_share_percent);
    let size = output::size("size", topic.size_bytes);
    let first = format!("{line} id={id} {size} disk_share_percent={share}");

    let mut lines = vec![first];
    lines.extend(description.per_second.map(|rates| {
        format!(
            "  records_in_per_s={:.1} bytes_in_per_s={:.0} records_out_per_s={:.1} bytes_out_per_s={:.0}",
            rates.records_in, rates.bytes_in, rates.records_out, rates.bytes_out
        )
    }));
    lines.extend(configs.iter().flatten().map(config_line));
    for one in &description.partitions {
        lines.push(partition_line(&one.partition));
        lines.extend(one.chain.iter().flatten().map(segment_line));
    }
    lines
}

impl DescribeArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let name = &self.topic;
        let mut unreachable = Vec::new();
        let query = json!({ "name": name });
        let mut topic: TopicDetails = client.look_up("/api/v1/topics/show", &query)?;
        match &mut topic.configs {
            Some(configs) => configs.retain(|config| self.all_configs || config.source == "topic"),
            None => output::warn("configs are not shown: they need DescribeConfigs on the topic"),
        }

        let path = "/api/v1/topics/partitions";
        let mut found: Vec<Partition> = listing::all(&client, path, &query, &mut unreachable)?;
        if let Some(index) = self.partition {
            found.retain(|one| one.partition == index);
            if found.is_empty() {
                let count = output::counted(topic.topic.partitions, "partition");
                let reason = format!("no partition {name}-{index}: the topic has {count}");
                return Err(CommandError::rejected(reason));
            }
        }

        let mut partitions = Vec::with_capacity(found.len());
        for partition in found {
            let query = json!({ "name": name, "partition": partition.partition.to_string() });
            let fetch =
                || listing::all(&client, "/api/v1/topics/segments", &query, &mut unreachable);
            let chain = self.segments.then(fetch).transpose()?;
            partitions.push(DescribedPartition { partition, chain });
        }

        let mut per_second = None;
        if self.rates {
            let rates: Rates = client.look_up("/api/v1/topics/rates", &query)?;
            listing::warn_of(rates.unreachable, &mut unreachable);
            per_second = Some(rates.per_second);
        }

        let description = Description {
            topic,
            per_second,
            partitions,
            unreachable,
        };
        output::show(options, &description, lines)
    }
}
