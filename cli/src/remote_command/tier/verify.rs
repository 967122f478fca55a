//! `mainstem tier verify`.

use std::process::ExitCode;

use clap::Args;
use mainstem_broker::open_store;
use mainstem_config::{Config, Sources, process_env};
use mainstem_env::Env;
use mainstem_process::{escape, settings};
use mainstem_tier::{Key, Progress, Report, verify_store};
use serde::Serialize;

use crate::{
    arguments, log_command,
    remote_command::{CommandError, options::ConnectionOptions, output, progress::ProgressLines},
};

#[derive(Debug, Args)]
pub(crate) struct VerifyArguments {
    /// Set a configuration key, for example --set mainstem.tier.url=file:///mnt/tier. May be
    /// repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// A line of the output.
#[derive(Serialize)]
#[serde(tag = "severity", rename_all = "lowercase")]
enum Line<'a> {
    Damage {
        key: &'a str,
        problem: &'a str,
    },
    Orphan {
        key: &'a str,
    },
    Summary {
        partitions: usize,
        segments: u64,
        bytes: u64,
        damage: usize,
        orphans: usize,
    },
}

fn lines(report: &Report) -> Vec<Line<'_>> {
    let damage = report
        .damage
        .iter()
        .map(|(key, problem)| Line::Damage { key, problem });
    let orphans = report.orphans.iter().map(|key| Line::Orphan { key });
    let summary = Line::Summary {
        partitions: report.progress.partitions,
        segments: report.progress.segments,
        bytes: report.progress.bytes,
        damage: report.damage.len(),
        orphans: report.orphans.len(),
    };
    damage.chain(orphans).chain([summary]).collect()
}

fn text(line: &Line<'_>) -> String {
    escape::line(&match line {
        Line::Damage { key, problem } => format!("damage {key}: {problem}"),
        Line::Orphan { key } => format!("orphan {key}"),
        Line::Summary {
            partitions,
            segments,
            bytes,
            damage,
            orphans,
        } => format!(
            "{}: {partitions} partitions, {segments} segments, {bytes} bytes; {damage} damaged, \
             {orphans} orphans",
            if *damage > 0 { "DAMAGED" } else { "good" }
        ),
    })
}

async fn verify(config: &Config) -> Result<Report, String> {
    let env = Env::real();
    let mut lines = ProgressLines::new();
    let store = open_store(&env, config).map_err(|error| error.to_string())?;
    let show = |done: Progress| {
        lines.show(|| {
            let read = done.bytes >> 20;
            let total = done.bytes_total >> 20;
            let partitions = format!("{} of {}", done.partitions, done.partitions_total);
            format!("verified {read} of {total} MiB, {partitions} partitions")
        });
    };
    let report = verify_store(&env, &*store, show).await;
    report.map_err(|error| error.to_string())
}

impl VerifyArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        if options.names_a_node() {
            let text = "tier verify reads the store itself: give --config or --set, not --admin";
            return Err(CommandError::Usage(text.to_owned()));
        }

        let sources = Sources {
            file: None,
            env: process_env(),
            flags: arguments::settings(&self.set),
        };
        let mut loaded = settings::load(options.node_file().as_deref(), sources);
        // Configuration warnings are left for the node to report.
        loaded.warnings.clear();
        let Some(config) = settings::report(&loaded) else {
            return Ok(ExitCode::from(settings::INVALID));
        };

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(CommandError::Runtime)?;
        let verified = runtime.block_on(Box::pin(verify(config)));
        let report = verified.map_err(|reason| CommandError::Unreachable {
            node: "the store".to_owned(),
            reason,
        })?;

        let code = output::show_lines(options, &lines(&report), text)?;
        // Without the metadata, the leftovers of a deleted topic look like a topic that has lost
        // objects.
        let is_of_topic = |key: &String| key.starts_with(Key::TOPICS_PREFIX);
        if report.damage.keys().any(is_of_topic) {
            eprintln!(
                "mainstem: a missing object or manifest is either lost, or its topic was deleted and \
                 a late write has left the rest; if no topic has the id in the key, delete that prefix"
            );
        }

        Ok(if report.damage.is_empty() {
            code
        } else {
            ExitCode::from(log_command::DAMAGED)
        })
    }
}
