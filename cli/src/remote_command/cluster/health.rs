//! `mainstem cluster health`.

use std::{collections::HashSet, process::ExitCode};

use clap::Args;
use mainstem_admin_types::{
    attention::Kind,
    health::{Health, Verdict},
};
use mainstem_process::escape;

use crate::remote_command::{CommandError, client::Client, options::ConnectionOptions, output};

#[derive(Debug, Args)]
pub(crate) struct HealthArguments {
    /// Ignore links, backups and advisories such as differences between nodes, as a script for rolling restarts should.
    #[arg(long)]
    nodes: bool,
}

/// Removes the findings that must not stall a rolling change.
fn keep_faults_of_nodes(health: &mut Health) {
    let ignored: HashSet<_> = health
        .attention
        .iter()
        .filter(|finding| finding.advisory || matches!(finding.kind, Kind::Link | Kind::Backup))
        .map(|finding| finding.text.clone())
        .collect();

    let is_kept = |text: &String| !ignored.contains(text);
    health.reasons.retain(is_kept);
    health.notes.retain(is_kept);
    health.attention.retain(|finding| is_kept(&finding.text));

    // The removed findings never impair a cluster, so any other reason upholds the verdict.
    if health.reasons.is_empty() {
        health.verdict = Verdict::Healthy;
    }
}

impl HealthArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?.waiting(2 * super::RESPONSE_WAIT_MAX);
        let mut health: Health = client.get("/api/v1/cluster/health")?;
        if self.nodes {
            keep_faults_of_nodes(&mut health);
        }

        let (verdict, code) = match health.verdict {
            Verdict::Healthy => ("healthy", 0),
            Verdict::Degraded => ("degraded", 3),
            Verdict::Impaired => ("impaired", 4),
        };
        output::show(options, &health, |health| {
            let reasons = health
                .reasons
                .iter()
                .chain(&health.notes)
                .map(|reason| format!("  {}", escape::line(reason)));
            std::iter::once(verdict.to_owned()).chain(reasons).collect()
        })?;
        Ok(ExitCode::from(code))
    }
}
