//! `mainstem cert list`, and the lines that describe certificates.

use std::{path::Path, process::ExitCode};

use clap::Args;
use mainstem_admin_api::certificates::{AtNode, Certificates};
use mainstem_admin_types::certificates::RevokedName;
use mainstem_env::Env;
use mainstem_net::{CertificateSummary, RejectedCertificate};
use mainstem_process::escape;
use serde::Serialize;
use serde_json::json;

use crate::remote_command::{
    CommandError,
    client::Client,
    listing::{self, time},
    options::ConnectionOptions,
    output,
};

const DAY_MS: i64 = 86_400_000;

#[derive(Debug, Args)]
pub(crate) struct ListArguments {
    /// List only the client certificates with this user's name.
    name: Option<String>,
    /// Print at most this many certificates of clients, up to 10000.
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u32,
    /// List the revoked names instead, each with the number of certificates issued since.
    #[arg(long, conflicts_with = "limit")]
    revoked: bool,
}

/// A certificate that a command has written to a file.
#[derive(Serialize)]
pub(super) struct Written {
    #[serde(flatten)]
    pub(super) summary: CertificateSummary,
    file: String,
}

fn fetch(client: &Client, name: Option<&str>, limit: u32) -> Result<Certificates, CommandError> {
    let query = json!({ "name": name, "limit": limit.to_string() });
    client.query("/api/v1/certificates", &query)
}

pub(crate) fn revoked_names(client: &Client) -> Result<Vec<RevokedName>, CommandError> {
    client.get("/api/v1/certificates/revoked")
}

fn pairs(name_key: &str, summary: &CertificateSummary) -> String {
    format!(
        "{name_key}={} serial={} not_before={} not_after={}",
        escape::value(&summary.name),
        escape::value(&summary.serial),
        time(Some(summary.not_before_ms)),
        time(Some(summary.not_after_ms)),
    )
}

pub(crate) fn rejected_line(report: &AtNode<RejectedCertificate>) -> String {
    let AtNode { node, item } = report;
    format!(
        "rejected_certificate {} reason={} count={} at={} host={} node={node}",
        pairs("unverified_name", &item.unverified),
        escape::value(&item.reason),
        item.count,
        time(Some(item.time_ms)),
        item.host,
    )
}

/// Warns of the last rejected certificate that claims `name`. This is only a hint, so errors are
/// ignored.
pub(crate) fn warn_of_rejection(client: &Client, name: &str) {
    let found = fetch(client, Some(name), 1).unwrap_or_default();
    if let Some(report) = found.rejected.first() {
        output::warn(&format!(
            "a client has claimed this name: {}",
            rejected_line(report)
        ));
    }
}

fn lines(found: &Certificates) -> Vec<String> {
    let now_ms = Env::real().wall_ms();
    let nodes = found
        .nodes
        .iter()
        .map(|served| (&served.item.summary, "node", served.node));
    let clients = found
        .clients
        .iter()
        .map(|client| (&client.item, "client", client.node));
    let mut all: Vec<_> = nodes.chain(clients).collect();
    all.sort();

    let lines = all.into_iter().map(|(summary, kind, node)| {
        let days_left = summary
            .not_after_ms
            .saturating_sub(now_ms)
            .div_euclid(DAY_MS);
        format!(
            "kind={kind} {} days_left={days_left} node={node}",
            pairs("name", summary)
        )
    });
    lines
        .chain(found.rejected.iter().map(rejected_line))
        .collect()
}

// === impl ListArguments ===

impl ListArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        if self.revoked {
            return self.list_revoked(options);
        }

        let mut found = fetch(&Client::new(options)?, self.name.as_deref(), self.limit)?;
        listing::warn_of(found.unreachable.clone(), &mut Vec::new());
        if self.name.is_some() {
            found.nodes.clear();
        }
        if found.truncated {
            output::warn("there are more certificates of clients: raise --limit, or give a name");
        }
        let lines = lines(&found);
        output::note_if_empty(options, &lines, "no certificates");
        output::show(options, &found, |_| lines)
    }

    fn list_revoked(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let mut names = revoked_names(&Client::new(options)?)?;
        if let Some(wanted) = &self.name {
            names.retain(|revoked| revoked.name == *wanted);
        }

        let line = |RevokedName { name, reissued }: &RevokedName| {
            format!("name={} reissued={reissued}", escape::value(name))
        };
        output::note_if_empty(options, &names, "no revoked names");
        output::show(options, &names, |names| names.iter().map(line).collect())
    }
}

// === impl Written ===

impl Written {
    pub(super) fn new(der: &[u8], file: &Path) -> Result<Self, CommandError> {
        let summary = CertificateSummary::of(der);
        Ok(Self {
            summary: summary
                .ok_or_else(|| CommandError::file(file, "the certificate is malformed"))?,
            file: file.display().to_string(),
        })
    }

    pub(super) fn line(&self, label: &str) -> String {
        format!(
            "{label} {} file={}",
            pairs("name", &self.summary),
            escape::value(&self.file)
        )
    }
}
