//! `mainstem user` adds, changes, removes, lists and imports users.

use std::{
    num::NonZeroU32,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{Args, Subcommand};
use hyper::StatusCode;
use mainstem_admin_types::{
    mqtt::UserRemoved,
    security::{
        HashedUser, ImportUsers, RemoveUser, SetUser, USERS_PAGE_MAX, User, UserSet, UsersImported,
        UsersPage, UsersQuery,
    },
    warnings::PlannedChange,
};
use mainstem_mosquitto::{BadLines, LineNote, PasswordLine};
use mainstem_process::{escape, settings::path};

use super::{
    Action, CommandError,
    client::{Client, RESPONSE_WAIT_MAX},
    confirm::{self, Confirmation},
    emqx_users::{self, HashArguments},
    input,
    options::ConnectionOptions,
    output, spelling,
    user_retire::RetireArguments,
    user_sheet::SheetArguments,
    user_test::TestArguments,
    warnings,
};
use crate::units;

/// The timeout of each look-up before a removal, such as the count of retained messages.
const COUNT_WAIT: Duration = Duration::from_secs(5);

/// The number of users in one request of an import.
const IMPORT_BATCH_USERS: usize = 10_000;

#[derive(Debug, Subcommand)]
pub(crate) enum UserAction {
    /// Add a user, who may do nothing until an ACL allows it.
    ///
    /// Without --password-stdin or --no-password, a password is generated and printed alone on
    /// standard output. It cannot be shown again. A password serves MQTT, SASL PLAIN, SCRAM-SHA-256,
    /// SCRAM-SHA-512 and admin HTTP; generated ones are the cheapest to check.
    Add(UserArguments),
    /// Give a user a new password, new roles or both.
    ///
    /// Without --password-stdin, --no-password or --keep-password, a password is generated and
    /// printed alone on standard output. The user keeps its roles unless --role or --no-roles is
    /// given.
    ///
    /// A new password closes the connections that used the old one. Their MQTT sessions stay.
    Passwd {
        #[command(flatten)]
        user: UserArguments,
        /// Remove all of the user's roles.
        #[arg(long, conflicts_with = "roles")]
        no_roles: bool,
        /// Change only the roles, to those of --role or --no-roles.
        #[arg(long, conflicts_with_all = ["password_stdin", "no_password"])]
        keep_password: bool,
        /// Let the old password log in beside the new one for this time, such as 7d, and close its
        /// connections only then. A number counts seconds.
        #[arg(
            long,
            value_name = "DURATION",
            value_parser = units::positive_seconds,
            conflicts_with_all = ["keep_password", "no_password"]
        )]
        keep_old: Option<NonZeroU32>,
    },
    /// Remove a user, close its connections and end its MQTT sessions. Its ACLs stay.
    ///
    /// Subscribers go on getting its retained messages, for as long as its ACLs allow them. Its
    /// certificate or token can still log in, and stays bound by the Denies of its roles. `user
    /// retire` keeps those out too, and clears the retained messages.
    Remove {
        /// The user's name.
        name: String,
        /// Detach the retained messages that the user may write now, so that they outlast its ACLs.
        #[arg(long)]
        keep_retained: bool,
        /// Change nothing, and count the user's retained messages.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Ban a name for good, and clear its stored user, MQTT sessions and retained messages.
    ///
    /// The ban stops every kind of login, and needs no stored user. Wills are dropped, and the name's
    /// devices leave `mqtt troubled`. Records and ACLs stay. `ban remove user NAME` lifts the ban.
    ///
    /// If a node does not answer, the exit status is 1, and the command must be repeated.
    Retire(RetireArguments),
    /// List the stored users with their roles and kinds of credentials.
    List,
    /// Try a login with the password on the first line of standard input, and print its rules and roles.
    ///
    /// For a user that is not stored, the node calls its login service, whatever it has cached. The
    /// exit status is 0 if the login is allowed, 3 if it is denied, and 1 if it cannot be checked.
    Test(TestArguments),
    /// Import users from a spreadsheet's CSV, a Mosquitto password file or EMQX's built-in database.
    ///
    /// Nothing changes if a line is bad. In a CSV, an empty cell changes nothing, and a new user
    /// without a password gets a generated one.
    ///
    /// EMQX's hashes, and those of the kinds $6$, $7$, $argon2id$, bcrypt and PBKDF2$sha512$, serve
    /// MQTT passwords and SASL PLAIN, and become SCRAM credentials at the first login. A user that
    /// exists gets the file's hash and keeps its roles.
    Import {
        #[command(flatten)]
        sheet: SheetArguments,
        /// Mosquitto's password file.
        #[arg(long, value_name = "FILE", value_parser = path())]
        mosquitto: Option<PathBuf>,
        /// EMQX 5's CSV or JSON of user_id, password_hash and salt, or EMQX 4's data export.
        #[arg(long, value_name = "FILE", value_parser = path(), conflicts_with = "mosquitto")]
        emqx: Option<PathBuf>,
        #[command(flatten)]
        hashes: HashArguments,
        /// Let each replaced password log in beside the new one for this time, such as 7d, and close
        /// its connections only then. A number counts seconds.
        #[arg(long, value_name = "DURATION", value_parser = units::positive_seconds)]
        keep_old: Option<NonZeroU32>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct UserArguments {
    /// The user's name, without `User:`.
    name: String,
    /// Read the password from the first line of standard input. A terminal echoes it, so use a pipe.
    #[arg(long, conflicts_with = "no_password")]
    password_stdin: bool,
    /// Store no password, for a user that logs in with a certificate or a token and needs roles.
    #[arg(long)]
    no_password: bool,
    /// Give the user a role, which ACLs name as Role:ROLE. May be repeated.
    #[arg(long = "role", value_name = "ROLE")]
    roles: Vec<String>,
}

/// Asks a terminal before the removal of a user that exists.
fn confirm_removal(client: &Client, body: &RemoveUser) -> Result<(), CommandError> {
    let trial = RemoveUser {
        dry_run: true,
        ..body.clone()
    };
    // No other failure may stop a revocation.
    if let Err(error) = client.post::<UserRemoved>("/api/v1/users/remove", &trial)
        && error.status() == Some(StatusCode::NOT_FOUND)
    {
        return Err(error);
    }

    confirm::ask(&format!(
        "This removes user {} with its password and roles, and ends its MQTT sessions with their \
         waiting messages.",
        escape::value(&body.name)
    ))
}

fn remove(
    options: &ConnectionOptions,
    body: &RemoveUser,
    confirmation: &Confirmation,
) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?.waiting(COUNT_WAIT);
    let found = warnings::fetch(&client, &PlannedChange::RemoveUser(body.clone()))?;
    for warning in found.iter().flatten() {
        output::warn(warning);
    }
    if !body.dry_run && confirmation.is_needed() {
        confirm_removal(&client, body)?;
    }

    let client = client.waiting(RESPONSE_WAIT_MAX);
    let removed: UserRemoved = client.post("/api/v1/users/remove", body)?;
    if found.is_none() {
        output::warn("failed to check whether a certificate or token can still log in");
    }
    if removed.retained_withheld.is_none() {
        output::warn("its retained messages are withheld, and could not be counted");
    }

    let [remove, keep, withhold] = if body.dry_run {
        ["would remove", "would keep", "would withhold"]
    } else {
        ["removed", "kept", "withheld"]
    };
    output::show(options, &removed, |user| {
        let mut lines = vec![format!("{remove} user {}", escape::value(&user.name))];
        let withheld = user.retained_withheld.unwrap_or(0);
        for (verb, count) in [(keep, user.retained_kept), (withhold, withheld)] {
            if count > 0 {
                let messages = output::counted(count, "retained message");
                lines.push(format!("{verb} {messages}"));
            }
        }
        lines
    })
}

/// Fetches all stored users.
pub(super) fn all(client: &Client) -> Result<Vec<User>, CommandError> {
    let mut query = UsersQuery {
        prefix: None,
        after: None,
        limit: Some(USERS_PAGE_MAX.to_string()),
    };
    let mut users = Vec::new();
    loop {
        let page: UsersPage = client.query("/api/v1/users", &query)?;
        users.extend(page.users);
        query.after = page.next;
        if query.after.is_none() {
            return Ok(users);
        }
    }
}

fn list(options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let users = all(&Client::new(options)?)?;
    output::note_if_empty(options, &users, "no users; try `mainstem user add NAME`");
    output::show(options, &users, |users| users.iter().map(line).collect())
}

fn line(user: &User) -> String {
    let roles = output::list(&user.roles);
    let credentials = output::list(&user.credentials);
    let name = escape::value(&user.name);
    format!("name={name} roles={roles} credentials={credentials}")
}

fn import_mosquitto(
    options: &ConnectionOptions,
    path: &Path,
    keep_old: Option<NonZeroU32>,
) -> Result<ExitCode, CommandError> {
    let client = Client::for_secrets(options)?;
    let file = input::import_file(path)?;
    let users = mainstem_mosquitto::parse_passwords(&file)
        .map_err(|lines| CommandError::import(path, lines))?;
    import(options, &client, path, &users, keep_old, |line, text| {
        CommandError::import(path, BadLines(vec![LineNote { line, text }]))
    })
}

fn import_emqx(
    options: &ConnectionOptions,
    path: &Path,
    hashes: &HashArguments,
    keep_old: Option<NonZeroU32>,
) -> Result<ExitCode, CommandError> {
    let scheme = hashes
        .scheme()
        .map_err(|problem| CommandError::Usage(problem.to_owned()))?;
    let client = Client::for_secrets(options)?;
    let found = emqx_users::parse(&input::import_file(path)?, &scheme)
        .map_err(|reason| CommandError::file(path, reason))?;

    let users = found.iter().enumerate().map(|(line, entry)| PasswordLine {
        line,
        name: entry.user.name.clone(),
        hash: entry.user.hash.clone(),
    });
    let code = import(
        options,
        &client,
        path,
        &Vec::from_iter(users),
        keep_old,
        |index, text| CommandError::file(path, format!("{}: {text}", found[index].place)),
    )?;

    for super_user in found.iter().filter(|entry| entry.is_superuser) {
        output::warn(&format!(
            "{} is a super user in EMQX, and has no rights here until an ACL gives them",
            escape::value(&super_user.user.name)
        ));
    }
    Ok(code)
}

/// Imports `users` in batches. `bad_line` builds the error for a user that the node rejects, from
/// the user's `line`.
fn import(
    options: &ConnectionOptions,
    client: &Client,
    path: &Path,
    users: &[PasswordLine],
    keep_old: Option<NonZeroU32>,
    bad_line: impl Fn(usize, String) -> CommandError,
) -> Result<ExitCode, CommandError> {
    if users.is_empty() {
        output::warn(&format!("{}: the file has no users", path.display()));
    }

    // The node has additional checks, so all users are validated before any user is written.
    for batch in users.chunks(IMPORT_BATCH_USERS) {
        send(client, batch, keep_old, true).map_err(|error| with_line(error, batch, &bad_line))?;
    }

    let mut total = UsersImported::default();
    for batch in users.chunks(IMPORT_BATCH_USERS) {
        let sent =
            send(client, batch, keep_old, false).map_err(|error| CommandError::Interrupted {
                done: total.imported,
                all: users.len(),
                source: Box::new(error),
            })?;
        total.imported += sent.imported;
        total.replaced += sent.replaced;
    }

    output::show(options, &total, |total| {
        let mut summary = format!("imported {}", output::counted(total.imported, "user"));
        if total.replaced > 0 {
            let users = output::counted(total.replaced, "existing user");
            summary += &format!(" (replaced the password of {users})");
        }
        vec![summary]
    })
}

fn send(
    client: &Client,
    batch: &[PasswordLine],
    keep_old_seconds: Option<NonZeroU32>,
    validate_only: bool,
) -> Result<UsersImported, CommandError> {
    let users = batch.iter().map(|user| HashedUser {
        name: user.name.clone(),
        hash: user.hash.clone(),
    });
    let body = ImportUsers {
        users: users.collect(),
        keep_old_seconds,
        validate_only,
    };
    client.post("/api/v1/users/import", &body)
}

/// Converts the rejection of one user to an error that names the user's line.
fn with_line(
    error: CommandError,
    batch: &[PasswordLine],
    bad_line: &impl Fn(usize, String) -> CommandError,
) -> CommandError {
    if let CommandError::Rejected { reason, index, .. } = &error
        && let Some(user) = index.and_then(|index| batch.get(index))
    {
        return bad_line(user.line, reason.clone());
    }
    error
}

// === impl UserAction ===

impl Action for UserAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::Add(user) => {
                spelling::check_user(&user.name)?;
                user.send(options, user.body(true)?, "/api/v1/users/add", "added")
            }
            Self::Passwd {
                user,
                no_roles,
                keep_password,
                keep_old,
            } => {
                let sets_roles = *no_roles || !user.roles.is_empty();
                if *keep_password && !sets_roles {
                    let problem = "--keep-password needs --role or --no-roles";
                    return Err(CommandError::Usage(problem.to_owned()));
                }
                let body = SetUser {
                    keep_password: *keep_password,
                    keep_old_seconds: *keep_old,
                    ..user.body(sets_roles)?
                };
                user.send(options, body, "/api/v1/users/passwd", "changed")
            }
            Self::Remove {
                name,
                keep_retained,
                dry_run,
                confirmation,
            } => {
                let body = RemoveUser {
                    name: name.clone(),
                    keep_retained: *keep_retained,
                    dry_run: *dry_run,
                };
                remove(options, &body, confirmation)
            }
            Self::Retire(arguments) => arguments.run(options),
            Self::List => list(options),
            Self::Test(arguments) => arguments.run(options),
            Self::Import {
                sheet,
                mosquitto,
                emqx,
                hashes,
                keep_old,
            } => match (mosquitto, emqx) {
                (Some(path), _) => import_mosquitto(options, path, *keep_old),
                (None, Some(path)) => import_emqx(options, path, hashes, *keep_old),
                (None, None) => sheet.run(options, *keep_old),
            },
        }
    }
}

// === impl UserArguments ===

impl UserArguments {
    /// Builds the request, without the password.
    fn body(&self, sets_roles: bool) -> Result<SetUser, CommandError> {
        self.roles
            .iter()
            .try_for_each(|role| spelling::check_role(role))?;
        Ok(SetUser {
            verbatim: false,
            name: self.name.clone(),
            password: None,
            no_password: self.no_password,
            keep_password: false,
            keep_old_seconds: None,
            roles: sets_roles.then(|| self.roles.clone()),
        })
    }

    fn send(
        &self,
        options: &ConnectionOptions,
        mut body: SetUser,
        route: &str,
        verb: &str,
    ) -> Result<ExitCode, CommandError> {
        let client = Client::for_secrets(options)?;
        let password = self.password_stdin.then(input::password_stdin);
        body.password = password.transpose()?;
        let changed: UserSet = client.post(route, &body)?;
        for warning in &changed.warnings {
            output::warn(warning);
        }
        match &changed.user.password {
            Some(password) => {
                output::show_or_fail(options, &changed, |_| vec![escape::line(password)])
            }
            None => output::show(options, &changed, |UserSet { user, .. }| {
                vec![format!("{verb} user {}", escape::value(&user.name))]
            }),
        }
    }
}
