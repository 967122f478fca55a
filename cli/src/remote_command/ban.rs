//! `mainstem ban` adds, removes and lists bans.

use std::{num::NonZeroU32, process::ExitCode};

use clap::{Args, Subcommand, ValueEnum};
use mainstem_admin_types::{
    security::{AddBan, Ban, BanKind, RemoveBan},
    warnings::PlannedChange,
};
use mainstem_process::escape;

use super::{
    Action, CommandError, client::Client, options::ConnectionOptions, output, spelling, warnings,
};
use crate::units;

#[derive(Debug, Subcommand)]
pub(crate) enum BanAction {
    /// Ban a user, a client id or an IP address.
    ///
    /// On every node and protocol, its connections are closed, their wills are dropped and its logins
    /// are rejected. No ban applies to the bootstrap user. A longer ban of the same target stays.
    Add {
        #[command(flatten)]
        target: TargetArguments,
        /// End the ban after this time, such as 1h. A number counts seconds [default: never].
        #[arg(long = "for", value_name = "DURATION", value_parser = units::positive_seconds)]
        seconds: Option<NonZeroU32>,
    },
    /// End a ban. Fails if there is none.
    Remove(TargetArguments),
    /// List the bans in force, one per line.
    List,
}

#[derive(Debug, Args)]
pub(crate) struct TargetArguments {
    /// What the value is.
    kind: TargetKind,
    /// The name (without `User:`), client id or address.
    value: String,
}

/// The command line's form of [`BanKind`], which keeps clap out of the API's types.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum TargetKind {
    /// A user name.
    User,
    /// A Kafka client id or an MQTT client identifier.
    Client,
    /// An IP address.
    Ip,
}

fn line(ban: &Ban) -> String {
    let left = ban.seconds_left.map(|seconds| seconds.to_string());
    let kind = ban.kind.name();
    let value = escape::value(&ban.value);
    let left = left.as_deref().unwrap_or("-");
    format!("kind={kind} value={value} seconds_left={left}")
}

// === impl BanAction ===

impl Action for BanAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::Add { target, seconds } => {
                if matches!(target.ban_kind(), BanKind::User) {
                    spelling::check_user(&target.value)?;
                }
                let body = AddBan {
                    kind: target.ban_kind(),
                    value: target.checked_value()?,
                    seconds: *seconds,
                };

                let client = Client::new(options)?;
                let planned = PlannedChange::AddBan {
                    kind: body.kind,
                    value: body.value.clone(),
                };
                warnings::show(&client, &planned)?;
                let ban: Ban = client.post("/api/v1/bans/add", &body)?;
                output::show(options, &ban, |ban| vec![format!("banned {}", line(ban))])
            }
            Self::Remove(target) => {
                let kind = target.ban_kind();
                let value = target.checked_value()?;
                let body = RemoveBan { kind, value };
                let removed: RemoveBan =
                    Client::new(options)?.post("/api/v1/bans/remove", &body)?;
                output::show(options, &removed, |ban| {
                    let value = escape::value(&ban.value);
                    vec![format!("removed the ban of {} {value}", kind.name())]
                })
            }
            Self::List => {
                let bans: Vec<Ban> = Client::new(options)?.get("/api/v1/bans")?;
                output::note_if_empty(options, &bans, "no bans");
                output::show(options, &bans, |bans| bans.iter().map(line).collect())
            }
        }
    }
}

// === impl TargetArguments ===

impl TargetArguments {
    fn ban_kind(&self) -> BanKind {
        match self.kind {
            TargetKind::User => BanKind::User,
            TargetKind::Client => BanKind::Client,
            TargetKind::Ip => BanKind::Ip,
        }
    }

    fn checked_value(&self) -> Result<String, CommandError> {
        self.ban_kind()
            .target(&self.value)
            .map_err(CommandError::Usage)?;
        Ok(self.value.clone())
    }
}
