//! Imports users from a spreadsheet, in two steps.
//!
//! A generated password would be lost if its user were stored and the response did not arrive. So
//! `/users/import/plan` reads the file and generates the passwords, but stores nothing. The caller
//! saves the passwords, and then sends the planned users to `/users/import/apply` in batches, which
//! also gives the caller its progress. The node keeps nothing between the requests.

mod cells;
mod sheet;
pub(super) mod warnings;

use std::collections::HashMap;

use mainstem_admin_types::common::Binary;
use mainstem_broker::security::{PlannedUser, Security, generate_password};
use mainstem_config::{SecurityConfig, decode_text};
use mainstem_env::Random;
use serde::{Deserialize, Serialize};

use self::sheet::{Row, Sheet};
pub use self::warnings::{naming, unmatched_names_and_roles};
use super::{
    call::{Call, LIST_BODY_BYTES_MAX},
    reply::{Rejection, Reply, as_json},
};

/// The maximum size of a file of users.
pub const FILE_BYTES_MAX: usize = 32 << 20;
/// The maximum number of users in one request to apply, which a small machine hashes in seconds.
pub const BATCH_USERS_MAX: usize = 250;
const FILE_USERS_MAX: usize = 200_000;
/// The maximum number of roles of all users of a file together.
const FILE_ROLES_MAX: usize = 1_000_000;
/// The number of bad rows after which the rest of a file is not read.
const BAD_ROWS_MAX: usize = 20;

/// The body of `POST /users/import/plan`. Never `Debug`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanImport {
    pub file: Binary,
    /// The roles of each new user whose row names none.
    #[serde(default)]
    pub roles: Vec<String>,
}

/// The changes that a file asks for. Never `Debug`.
#[derive(Default, Serialize, Deserialize)]
pub struct ImportPlan {
    /// One entry for each row, or none if a row is bad.
    pub users: Vec<PlannedUser>,
    pub bad_rows: Vec<BadRow>,
    pub warnings: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct BadRow {
    /// The line on which the row begins, counted from 1.
    pub line: usize,
    pub error: String,
}

/// The body of `POST /users/import/apply`. Never `Debug`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplyImport {
    pub users: Vec<PlannedUser>,
    /// The time for which a replaced password still logs in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_old_seconds: Option<std::num::NonZeroU32>,
}

/// Compares the rows of one file with the stored users.
struct Planner<'a> {
    security: &'a Security,
    config: &'a SecurityConfig,
    random: &'a dyn Random,
    default_roles: Vec<String>,
    /// The line of each name so far.
    lines: HashMap<String, usize>,
    /// The existing users that lack one of `default_roles`, and do not get it.
    without_default_roles: Vec<String>,
}

pub(super) async fn plan(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: PlanImport = call.json(LIST_BODY_BYTES_MAX).await?;
    security.users().refresh().await?;

    let config = call.admin().node()?.config.clone();
    let random = call.env().random.clone();
    let work = move || {
        let text = text_of(body.file).map_err(Rejection::Invalid)?;
        let planner = Planner {
            security: &security,
            config: &config.security,
            random: &*random,
            default_roles: body.roles,
            lines: HashMap::new(),
            without_default_roles: Vec::new(),
        };
        let plan = planner.plan(&text).unwrap_or_else(|bad_rows| ImportPlan {
            bad_rows,
            ..ImportPlan::default()
        });
        Ok(as_json(&plan))
    };
    call.blocking(work).await?
}

pub(super) async fn apply(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: ApplyImport = call.json(LIST_BODY_BYTES_MAX).await?;
    if body.users.len() > BATCH_USERS_MAX {
        let reason = format!("send at most {BATCH_USERS_MAX} users in one request");
        return Err(Rejection::Invalid(reason));
    }

    let found = body
        .users
        .iter()
        .filter(|user| user.new)
        .flat_map(|user| crate::slips::in_user(&user.name, &user.roles))
        .collect();
    crate::slips::check(&call, found).await?;

    let stored = security
        .users()
        .provision(&call.caller, body.users, body.keep_old_seconds);
    Ok(as_json(&stored.await?))
}

fn text_of(file: Binary) -> Result<String, String> {
    let bytes = file.into_bytes().ok_or("the file is not valid base64")?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(format!("the file is larger than {FILE_BYTES_MAX} bytes"));
    }
    let text = decode_text(&bytes).map_err(|error| error.to_string())?;
    Ok(text.into_owned())
}

impl Planner<'_> {
    fn plan(mut self, text: &str) -> Result<ImportPlan, Vec<BadRow>> {
        let sheet = Sheet::open(text).map_err(|bad_row| vec![bad_row])?;

        let mut users = Vec::new();
        let mut bad_rows = Vec::new();
        let mut role_count = 0;
        for (line, row) in sheet.rows() {
            match row.and_then(|row| self.user(line, row)) {
                Ok(user) => {
                    role_count += user.roles.len();
                    users.push(user);
                }
                Err(error) => bad_rows.push(BadRow { line, error }),
            }

            if users.len() > FILE_USERS_MAX || role_count > FILE_ROLES_MAX {
                let error = format!(
                    "a file has at most {FILE_USERS_MAX} users with {FILE_ROLES_MAX} roles in all: \
                     split it here"
                );
                bad_rows.push(BadRow { line, error });
                break;
            }
            if bad_rows.len() == BAD_ROWS_MAX {
                break;
            }
        }
        if !bad_rows.is_empty() {
            return Err(bad_rows);
        }

        let mut warnings = sheet.warnings();
        warnings.extend(warnings::of_plan(self.security, self.config, &users));
        warnings.extend(warnings::naming(
            "existing users keep their roles unless their row names others",
            &self.without_default_roles,
        ));
        Ok(ImportPlan {
            users,
            bad_rows,
            warnings,
        })
    }

    fn user(&mut self, line: usize, row: Row) -> Result<PlannedUser, String> {
        let first_line = *self.lines.entry(row.name.clone()).or_insert(line);
        if first_line != line {
            return Err(format!("the user is also on line {first_line}"));
        }

        let stored = self.security.users().get(&row.name);
        let mut user = PlannedUser {
            new: stored.is_none(),
            generated: stored.is_none() && row.password.is_none(),
            name: row.name,
            password: row.password,
            roles: row.roles,
        };
        if user.generated {
            user.password = Some(generate_password(self.random));
        }

        if user.roles.is_empty() {
            match &stored {
                None => user.roles.clone_from(&self.default_roles),
                Some(stored)
                    if self
                        .default_roles
                        .iter()
                        .all(|role| stored.roles.contains(role)) => {}
                Some(stored) => self.without_default_roles.push(stored.name.clone()),
            }
        }

        let mut user = user.validated(self.config).map_err(|error| error.message)?;
        if stored.is_some_and(|stored| stored.roles == user.roles) {
            user.roles.clear();
        }
        Ok(user)
    }
}
