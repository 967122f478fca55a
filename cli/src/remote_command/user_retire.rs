//! `mainstem user retire`.

use std::process::ExitCode;

use clap::Args;
use mainstem_admin_types::{mqtt::UserRetired, security::RetireUser};
use mainstem_process::escape;

use super::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    options::ConnectionOptions,
    output, spelling,
};

#[derive(Debug, Args)]
pub(crate) struct RetireArguments {
    /// The user that the device logs in as, which `mqtt device` shows.
    ///
    /// For a certificate, that is the result of the mapping rules, and may differ from its common name.
    name: String,
    /// Change nothing, and print what would be cleared.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

fn cleared(retired: &UserRetired) -> String {
    let user = if retired.was_stored && retired.unreachable.is_empty() {
        "the stored user, "
    } else {
        ""
    };
    let sessions = output::counted(retired.sessions, "persistent session");
    let retained = output::counted(retired.retained, "retained message");
    format!("{user}{sessions} and {retained}")
}

impl RetireArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let name = escape::value(&self.name);
        spelling::check_user(&self.name)?;
        if !self.dry_run && self.confirmation.is_needed() {
            let cleared = cleared(&self.call(&client, true)?);
            confirm::ask(&format!(
                "This bans {name} for good, and clears {cleared}. Its records stay."
            ))?;
        }

        let retired = self.call(&client, self.dry_run)?;
        let [ban, clear] = if self.dry_run {
            ["would ban", "would clear"]
        } else {
            ["banned", "cleared"]
        };
        let code = output::show(options, &retired, |retired| {
            vec![
                format!("{ban} user {name}"),
                format!("{clear} {}", cleared(retired)),
            ]
        })?;

        match (retired.unreachable.is_empty(), self.dry_run) {
            (true, _) => Ok(code),
            (false, true) => Err(CommandError::rejected("the counts may be too low")),
            (false, false) => Err(CommandError::rejected(format!(
                "{name} is banned, but not everything is cleared; repeat the command when \
                 every node answers"
            ))),
        }
    }

    fn call(&self, client: &Client, dry_run: bool) -> Result<UserRetired, CommandError> {
        let name = self.name.clone();
        let body = RetireUser { name, dry_run };
        let retired: UserRetired = client.post("/api/v1/users/retire", &body)?;
        for one in &retired.unreachable {
            output::warn(&format!(
                "node {} has not done its part: {}",
                one.node, one.error
            ));
        }
        for warning in &retired.warnings {
            output::warn(warning);
        }
        if !retired.was_stored && retired.sessions == 0 && retired.retained == 0 {
            output::warn(
                "nothing is stored under this name; if that is a surprise, compare it with the user \
                 that `mainstem mqtt device` shows",
            );
        }
        Ok(retired)
    }
}
