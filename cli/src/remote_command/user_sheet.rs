//! `mainstem user import FILE` imports a CSV of users. The node plans the import, and the command
//! saves the generated passwords before the first user is stored.

use std::{
    num::NonZeroU32,
    path::{Path, PathBuf},
    process::ExitCode,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Args;
use mainstem_admin_api::user_import::{
    ApplyImport, BATCH_USERS_MAX, FILE_BYTES_MAX, ImportPlan, PlanImport,
};
use mainstem_admin_types::common::Binary;
use mainstem_broker::security::{PlannedUser, Provisioned};
use mainstem_mosquitto::{BadLines, LineNote};
use mainstem_process::{escape, settings::path};
use serde_json::json;

use super::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    input,
    options::ConnectionOptions,
    output, password_file,
    progress::ProgressLines,
    spelling,
};

/// The options of an import of hashes.
const OF_HASHES: [&str; 6] = [
    "mosquitto",
    "emqx",
    "algorithm",
    "salt_position",
    "mac_fun",
    "iterations",
];

#[derive(Debug, Args)]
pub(crate) struct SheetArguments {
    /// A CSV with the header name,password,roles. Only name is required.
    #[arg(value_parser = path(), conflicts_with_all = OF_HASHES)]
    file: Option<PathBuf>,
    /// Give this role to each new user whose row names none. May be repeated.
    #[arg(long = "role", value_name = "ROLE", conflicts_with_all = OF_HASHES)]
    roles: Vec<String>,
    /// Save the generated passwords in this new file, as a CSV, or print them with `-`. They cannot
    /// be shown again.
    #[arg(long, value_name = "FILE", value_parser = path(), conflicts_with_all = OF_HASHES)]
    passwords: Option<PathBuf>,
    /// Finish an interrupted import, with the passwords that it has saved in --passwords.
    #[arg(long, requires = "passwords", conflicts_with_all = OF_HASHES, conflicts_with = "dry_run")]
    resume: bool,
    /// Check the CSV, print the warnings and change nothing.
    #[arg(long, conflicts_with_all = OF_HASHES)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn show_plan(options: &ConnectionOptions, users: &[PlannedUser]) -> Result<ExitCode, CommandError> {
    let new = users.iter().filter(|user| user.new).count();
    let generated = users.iter().filter(|user| user.generated).count();
    let existing = users.len() - new;
    let counts = json!({ "new": new, "generated": generated, "existing": existing });
    output::show(options, &counts, |_| {
        vec![format!(
            "would add {} and generate {}; the file also has {}",
            output::counted(new, "user"),
            output::counted(generated, "password"),
            output::counted(existing, "existing user")
        )]
    })
}

fn apply(
    client: &Client,
    users: &[PlannedUser],
    keep_old_seconds: Option<NonZeroU32>,
) -> Result<Provisioned, CommandError> {
    let mut total = Provisioned::default();
    let mut progress = ProgressLines::new();
    let all = users.len();
    let mut done = 0;
    for batch in users.chunks(BATCH_USERS_MAX) {
        let body = ApplyImport {
            users: batch.to_vec(),
            keep_old_seconds,
        };
        let stored = client.post("/api/v1/users/import/apply", &body);
        let stored: Provisioned = stored.map_err(|error| {
            let advice = if users.iter().any(|user| user.generated) {
                "keep the saved passwords, and repeat the command with --resume"
            } else {
                "repeat the command"
            };
            CommandError::rejected(format!(
                "{error}; at least {done} of {all} users were imported; {advice}"
            ))
        })?;

        for name in &stored.conflicts {
            output::warn(&format!(
                "someone else has changed the user {}, so its row and any password generated for \
                 it do not apply",
                escape::quoted(name)
            ));
        }
        for name in &stored.new_passwords {
            output::warn(&format!(
                "replaced the password of {}",
                escape::quoted(name)
            ));
        }

        total.new_passwords.extend(stored.new_passwords);
        done += batch.len() - stored.conflicts.len();
        total.added += stored.added;
        total.changed += stored.changed;
        total.unchanged += stored.unchanged;
        total.conflicts.extend(stored.conflicts);
        progress.show(|| format!("imported {done} of {all} users"));
    }
    Ok(total)
}

impl SheetArguments {
    pub(super) fn run(
        &self,
        options: &ConnectionOptions,
        keep_old: Option<NonZeroU32>,
    ) -> Result<ExitCode, CommandError> {
        let usage = |text: &str| CommandError::Usage(text.to_owned());
        let file = self
            .file
            .as_ref()
            .ok_or_else(|| usage("give a CSV file, --mosquitto or --emqx"))?;
        let prints_passwords = self.passwords.as_deref() == Some(Path::new("-"));
        if prints_passwords && (options.json || self.resume) {
            return Err(usage(
                "with --json or --resume, --passwords must name a file",
            ));
        }
        self.roles
            .iter()
            .try_for_each(|role| spelling::check_role(role))?;

        let client = Client::for_secrets(options)?;
        let ImportPlan {
            mut users,
            warnings,
            ..
        } = self.plan(&client, file)?;
        if self.dry_run {
            return show_plan(options, &users);
        }

        if !warnings.is_empty() && self.confirmation.is_needed() {
            confirm::ask("This imports the file despite the warnings above.")?;
        }
        match &self.passwords {
            Some(path) if self.resume => password_file::restore(path, &mut users)?,
            _ if !users.iter().any(|user| user.generated) => {}
            Some(_) if prints_passwords => password_file::print(&users)?,
            Some(path) => password_file::create(path, &users)?,
            None => {
                return Err(usage(
                    "new users without a password get a generated one: add --passwords FILE to \
                     save those; nothing was imported",
                ));
            }
        }

        let total = apply(&client, &users, keep_old)?;
        let summary = format!(
            "added {}, changed {}, and left {} unchanged",
            output::counted(total.added, "user"),
            total.changed,
            total.unchanged
        );
        if prints_passwords {
            eprintln!("mainstem: {summary}");
        } else {
            output::show(options, &total, |_| vec![summary])?;
        }

        if total.conflicts.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        let skipped = output::counted(total.conflicts.len(), "user");
        Err(CommandError::rejected(format!(
            "failed to import {skipped}"
        )))
    }

    /// Has the node read the file, and prints the node's warnings.
    fn plan(&self, client: &Client, path: &Path) -> Result<ImportPlan, CommandError> {
        let body = PlanImport {
            file: Binary::Base64(STANDARD.encode(input::read(path, FILE_BYTES_MAX as u64)?)),
            roles: self.roles.clone(),
        };
        let plan: ImportPlan = client.post("/api/v1/users/import/plan", &body)?;

        if !plan.bad_rows.is_empty() {
            let lines = plan.bad_rows.into_iter().map(|row| LineNote {
                line: row.line,
                text: row.error,
            });
            return Err(CommandError::import(path, BadLines(lines.collect())));
        }
        for warning in &plan.warnings {
            output::warn(warning);
        }
        Ok(plan)
    }
}
