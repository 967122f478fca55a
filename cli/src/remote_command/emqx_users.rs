//! Parses exports of EMQX's built-in user database, for `mainstem user import --emqx`. The parser
//! does no I/O.
//!
//! ```text
//! EMQX 5, CSV    user_id,password_hash,salt,is_superuser       a header, and a line for each user
//! EMQX 5, JSON   [{"user_id": …, "password_hash": …, "salt": …, "is_superuser": …}]
//! EMQX 4         {"auth_mnesia": [{"login": …, "type": "username", "password": …}]}
//! ```
//!
//! Hashes are hexadecimal, except for bcrypt, and a salt is used as literal text. An EMQX 4
//! password is the base64 of a four-byte salt and the hash. No export names the hash algorithm. No
//! error quotes a hash.

use std::collections::HashSet;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::{Args, ValueEnum};
use data_encoding::HEXLOWER_PERMISSIVE;
use mainstem_broker::security::ImportedUser;
use mainstem_config::decode_text;
use serde_json::{Map, Value};

/// The length of a salt in EMQX 4.
const V4_SALT_BYTES: usize = 4;

/// EMQX's `password_hash_algorithm`.
#[derive(Debug, Args)]
pub(crate) struct HashArguments {
    /// With --emqx: the name in the authenticator's password_hash_algorithm.
    #[arg(long, value_enum, conflicts_with = "mosquitto")]
    algorithm: Option<Algorithm>,
    /// For md5, sha, sha256 and sha512: its salt_position. In EMQX 4 it is prefix.
    #[arg(
        long,
        value_enum,
        value_name = "POSITION",
        conflicts_with = "mosquitto"
    )]
    salt_position: Option<SaltPosition>,
    /// For pbkdf2: its mac_fun.
    #[arg(long, value_name = "NAME", conflicts_with = "mosquitto",
        value_parser = ["md5", "sha", "sha224", "sha256", "sha384", "sha512"])]
    mac_fun: Option<String>,
    /// For pbkdf2: its iterations.
    #[arg(long, value_name = "COUNT", conflicts_with = "mosquitto")]
    iterations: Option<u32>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Algorithm {
    Md5,
    Sha,
    Sha256,
    Sha512,
    Bcrypt,
    Pbkdf2,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SaltPosition {
    Prefix,
    Suffix,
    Disable,
}

/// The password hashing scheme of an export.
pub(super) struct Scheme {
    /// The part of a stored hash before the salt. `None` for bcrypt, whose text is stored
    /// unchanged.
    head: Option<String>,
    is_salted: bool,
}

/// A user in an export. Must not implement `Debug`.
pub(super) struct EmqxUser {
    /// The position in the file, such as `line 3`.
    pub(super) place: String,
    pub(super) user: ImportedUser,
    pub(super) is_superuser: bool,
}

type Entry = (String, Map<String, Value>);

/// Parses an export into users, in file order. The error names the first invalid user.
pub(super) fn parse(file: &[u8], scheme: &Scheme) -> Result<Vec<EmqxUser>, String> {
    let text = decode_text(file).map_err(|error| {
        format!("{error}; expected EMQX's CSV or JSON, not the archive of `emqx ctl data export`")
    })?;
    let entries = if text.trim_start().starts_with(['[', '{']) {
        json_entries(&text)?
    } else {
        csv_entries(&text)?
    };

    let mut names = HashSet::new();
    let users = entries.into_iter().map(|(place, fields)| {
        let (user, is_superuser) =
            user_of(&fields, scheme).map_err(|why| format!("{place}: {why}"))?;
        if !names.insert(user.name.clone()) {
            return Err(format!("{place}: the user is listed twice"));
        }
        Ok(EmqxUser {
            place,
            user,
            is_superuser,
        })
    });
    users.collect()
}

fn json_entries(text: &str) -> Result<Vec<Entry>, String> {
    let list = match serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))? {
        Value::Object(mut export) => export.remove("auth_mnesia"),
        other => Some(other),
    };
    let Some(Value::Array(list)) = list else {
        return Err(
            "expected a list of users, or an export of EMQX 4 with `auth_mnesia`".to_owned(),
        );
    };
    let entries = (1_usize..).zip(list).map(|(number, entry)| match entry {
        Value::Object(fields) => Ok((format!("user {number}"), fields)),
        _ => Err(format!("user {number}: expected an object")),
    });
    entries.collect()
}

/// Parses CSV as spreadsheets write it: fields separated by commas, semicolons or tabs, possibly
/// with a `sep=;` line and empty rows.
fn csv_entries(text: &str) -> Result<Vec<Entry>, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let delimiter = text.bytes().find(|byte| b",;\t".contains(byte));
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(delimiter.unwrap_or(b','))
        .has_headers(false)
        .flexible(true)
        .trim(csv::Trim::All)
        .from_reader(text.as_bytes());

    let mut names = None::<csv::StringRecord>;
    let mut entries = Vec::new();
    for row in reader.records() {
        let row = row.map_err(|error| format!("invalid CSV: {error}"))?;
        let number = row.position().map_or(0, |position| {
            // The reported position precedes any blank lines before the row.
            let rest = text
                .bytes()
                .skip(usize::try_from(position.byte()).unwrap_or(0));
            position.line() + rest.take_while(|byte| *byte == b'\n').count() as u64
        });

        if row.iter().all(str::is_empty) || (names.is_none() && row.get(0) == Some("sep=")) {
            continue;
        }
        let Some(names) = &names else {
            if !row.iter().any(|name| name.eq_ignore_ascii_case("user_id")) {
                return Err(format!(
                    "line {number}: expected the header user_id,password_hash,salt,is_superuser, \
                     or JSON with nothing before its [ or {{"
                ));
            }
            names = Some(row);
            continue;
        };

        if row.len() != names.len() {
            return Err(format!("line {number}: expected {} fields", names.len()));
        }
        let pairs = names.iter().zip(&row);
        let fields = pairs.map(|(name, value)| (name.to_ascii_lowercase(), Value::from(value)));
        entries.push((format!("line {number}"), fields.collect()));
    }
    Ok(entries)
}

/// Converts one entry to a user. The flag is true for a super user.
fn user_of(fields: &Map<String, Value>, scheme: &Scheme) -> Result<(ImportedUser, bool), String> {
    let text = |name: &str| {
        let value = fields.get(name).and_then(Value::as_str);
        value.ok_or_else(|| format!("expected the text `{name}`"))
    };
    let (name, hash) = if fields.contains_key("login") {
        if text("type")? != "username" {
            return Err("its login is a client id, and Mainstem logs in by user name".to_owned());
        }
        let password = STANDARD.decode(text("password")?).unwrap_or_default();
        let split = password.split_at_checked(V4_SALT_BYTES);
        let (salt, hash) = split.ok_or("the password is not base64 of a salt and a hash")?;

        if !scheme
            .head
            .as_ref()
            .is_some_and(|head| head.ends_with("$prefix"))
            || !scheme.is_salted
        {
            return Err("an export of EMQX 4 needs --salt-position prefix".to_owned());
        }
        (
            text("login")?,
            scheme.stored(salt, &String::from_utf8_lossy(hash))?,
        )
    } else if fields.contains_key("password") && !fields.contains_key("password_hash") {
        return Err(
            "the password is in clear text: use `mainstem user add --password-stdin`".to_owned(),
        );
    } else {
        let salt = match fields.get("salt") {
            None | Some(Value::Null) => "",
            Some(_) => text("salt")?,
        };
        (
            text("user_id")?,
            scheme.stored(salt.as_bytes(), text("password_hash")?)?,
        )
    };

    let user = ImportedUser {
        name: name.to_owned(),
        hash,
    };
    user.check()?;

    let flag = fields.get("is_superuser");
    let is_true = |text: &str| text.eq_ignore_ascii_case("true") || text == "1";
    let is_superuser = flag
        .is_some_and(|value| *value == true || *value == 1 || value.as_str().is_some_and(is_true));
    Ok((user, is_superuser))
}

// === impl HashArguments ===

impl HashArguments {
    /// Builds the scheme from the options. No option has a default, because with a wrong guess the
    /// import would succeed and every login would fail.
    pub(super) fn scheme(&self) -> Result<Scheme, &'static str> {
        let digest = match self.algorithm.ok_or("--emqx needs --algorithm")? {
            Algorithm::Md5 => "md5",
            Algorithm::Sha => "sha",
            Algorithm::Sha256 => "sha256",
            Algorithm::Sha512 => "sha512",
            Algorithm::Bcrypt => "bcrypt",
            Algorithm::Pbkdf2 => "pbkdf2",
        };
        let head = match (digest, self.salt_position, &self.mac_fun, self.iterations) {
            ("bcrypt", None, None, None) => None,
            ("bcrypt", ..) => return Err("bcrypt takes no further options"),
            ("pbkdf2", None, Some(mac), Some(count)) => Some(format!("$pbkdf2${mac}${count}")),
            ("pbkdf2", ..) => {
                return Err("pbkdf2 takes --mac-fun and --iterations, and nothing else");
            }
            (_, Some(SaltPosition::Suffix), None, None) => Some(format!("$salted${digest}$suffix")),
            (_, Some(_), None, None) => Some(format!("$salted${digest}$prefix")),
            _ => return Err("this algorithm takes --salt-position, and nothing else"),
        };
        let is_salted = self.salt_position != Some(SaltPosition::Disable);
        Ok(Scheme { head, is_salted })
    }
}

// === impl Scheme ===

impl Scheme {
    /// Converts a hash to the format that a node stores.
    fn stored(&self, salt: &[u8], hash: &str) -> Result<String, String> {
        let Some(head) = &self.head else {
            return if hash.starts_with("$2") {
                Ok(hash.to_owned())
            } else {
                Err("the hash is not one of bcrypt; check --algorithm".to_owned())
            };
        };
        let hash = HEXLOWER_PERMISSIVE
            .decode(hash.as_bytes())
            .map_err(|_| "the hash is not hexadecimal; check --algorithm")?;
        let salt = STANDARD.encode(if self.is_salted { salt } else { &[] });
        Ok(format!("{head}${salt}${}", STANDARD.encode(hash)))
    }
}
