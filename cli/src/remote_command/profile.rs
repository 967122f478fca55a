//! `mainstem profile`, and the file that stores named sets of connection options.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Once,
};

use clap::Subcommand;
use mainstem_admin_api::warnings::similar::nearest;
use mainstem_config::{CONFIG_VARIABLE, HOME, PROFILE_VARIABLE};
use mainstem_process::{escape, settings::variable};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Action, CommandError, input, listing::optional, options::ConnectionOptions, output};

/// The maximum size of the file, enough for thousands of profiles.
const FILE_BYTES_MAX: u64 = 1 << 20;
const NAME_BYTES_MAX: usize = 64;
/// The variables that override the default profile, in the order of their precedence.
pub(super) const VARIABLES: [&str; 2] = [PROFILE_VARIABLE, CONFIG_VARIABLE];

#[derive(Debug, Subcommand)]
pub(crate) enum ProfileAction {
    /// Store the connection options of this command line under a name, or replace that profile.
    ///
    /// It needs --admin or --config. A profile holds the paths of files, and never a password.
    Add {
        /// Letters, digits, dots, dashes and underscores.
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// Make a profile the default of every command that names no node.
    Use {
        /// The profile's name.
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Have no default profile.
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// List the profiles.
    List,
    /// Remove a profile. The files that it names stay.
    Remove {
        /// The profile's name.
        name: String,
    },
}

/// Connection options, with absolute paths.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Profile {
    /// The addresses of one or more nodes, separated by commas.
    pub(super) admin: Option<String>,
    pub(super) ca: Option<PathBuf>,
    pub(super) login: Option<String>,
    pub(super) login_password_file: Option<PathBuf>,
    pub(super) config: Option<PathBuf>,
    /// Left out unless set, because older versions reject a file with an unknown field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) allow_plaintext: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Profiles {
    default: Option<String>,
    profiles: BTreeMap<String, Profile>,
}

fn parse_name(text: &str) -> Result<String, String> {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if (1..=NAME_BYTES_MAX).contains(&text.len()) && text.chars().all(is_legal) {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "expected 1 to {NAME_BYTES_MAX} letters, digits, dots, dashes or underscores"
        ))
    }
}

/// Returns the path of the profiles file.
fn location() -> Result<PathBuf, CommandError> {
    let directory = variable("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .or_else(|| variable(HOME).map(|home| Path::new(&home).join(".config")))
        .ok_or_else(|| CommandError::Usage("profiles need HOME or XDG_CONFIG_HOME".to_owned()))?;
    Ok(directory.join("mainstem/profiles.json"))
}

pub(super) fn named(name: &str) -> Result<Profile, CommandError> {
    Profiles::read(&location()?)?.get(name).cloned()
}

/// Returns the default profile set by `profile use`. A missing or inaccessible home directory,
/// which is common for a service account, means that there are no profiles.
pub(super) fn chosen() -> Result<Option<Profile>, CommandError> {
    let Some(file) = location().ok().filter(|file| file.exists()) else {
        return Ok(None);
    };
    let all = Profiles::read(&file)?;
    all.default
        .as_deref()
        .map(|name| all.get(name).cloned())
        .transpose()
}

/// Warns, once in a process, if one of `variables` takes the place of the default profile. The
/// command then needs no profiles file, so an unreadable file is ignored.
pub(super) fn warn_if_overridden(variables: &[&str]) {
    static WARNED: Once = Once::new();
    if let Some((name, value)) = variables
        .iter()
        .find_map(|name| Some((*name, variable(name)?)))
        && let Ok(all) = location().and_then(|file| Profiles::read(&file))
        && let Some(default) = all.default
        && (name != PROFILE_VARIABLE || value != *default)
    {
        WARNED.call_once(|| {
            output::warn(&format!(
                "{name}={} overrides the default profile {default}; unset {name} to use that profile",
                value.display()
            ));
        });
    }
}

/// Replaces the file atomically, so that no command reads a partial file.
fn replace(file: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(directory) = file.parent() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
    }
    let partial = file.with_extension(format!("{}.partial", std::process::id()));
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut out = options.open(&partial)?;
    let written = out.write_all(bytes).and_then(|()| out.sync_all());
    let renamed = written.and_then(|()| fs::rename(&partial, file));
    if renamed.is_err() {
        // Cleanup errors are ignored, so that the original error is reported.
        let _ = fs::remove_file(&partial);
    }
    renamed
}

// === impl Profiles ===

impl Profiles {
    fn read(file: &Path) -> Result<Self, CommandError> {
        if matches!(file.try_exists(), Ok(false)) {
            return Ok(Self::default());
        }
        let bytes = input::read(file, FILE_BYTES_MAX)?;
        serde_json::from_slice(&bytes).map_err(|error| CommandError::file(file, error))
    }

    fn get(&self, name: &str) -> Result<&Profile, CommandError> {
        self.profiles.get(name).ok_or_else(|| {
            let names: Vec<_> = self.profiles.keys().cloned().collect();
            let hint = match nearest(name, &names) {
                Some(meant) => format!("did you mean {meant}?"),
                None => "see `mainstem profile list`".to_owned(),
            };
            let name = escape::value(name);
            CommandError::Usage(format!("profile {name} does not exist; {hint}"))
        })
    }

    fn lines(&self) -> Vec<String> {
        let path = |path: Option<&Path>| optional(path.and_then(Path::to_str));
        let lines = self.profiles.iter().map(|(name, profile)| {
            let mut line = format!(
                "profile={} default={} admin={} login={} login_password_file={} ca={} config={}",
                escape::value(name),
                self.default.as_ref() == Some(name),
                optional(profile.admin.as_deref()),
                optional(profile.login.as_deref()),
                path(profile.login_password_file.as_deref()),
                path(profile.ca.as_deref()),
                path(profile.config.as_deref()),
            );
            if profile.allow_plaintext {
                line += " allow_plaintext=true";
            }
            line
        });
        lines.collect()
    }
}

// === impl ProfileAction ===

impl Action for ProfileAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let file = location()?;
        let mut all = Profiles::read(&file)?;
        let is_adding = matches!(self, Self::Add { .. });
        if !is_adding && (options.names_a_node() || options.config.is_some()) {
            let text = "only `profile add` takes connection options";
            return Err(CommandError::Usage(text.to_owned()));
        }

        let (name, done) = match self {
            Self::List => {
                if all.profiles.is_empty() {
                    eprintln!("mainstem: no profiles; try `mainstem profile add --help`");
                }
                warn_if_overridden(&VARIABLES);
                return output::show(options, &all, Profiles::lines);
            }
            Self::Add { name } => {
                let verb = match all.profiles.insert(name.clone(), options.to_profile()?) {
                    Some(_) => "replaced",
                    None => "added",
                };
                (Some(name), format!("{verb} profile {name}"))
            }
            Self::Use { name, none } => {
                let name = if *none { None } else { name.as_ref() };
                name.map(|name| all.get(name)).transpose()?;
                all.default = name.cloned();
                let done = name.map(|name| format!("the default profile is {name}"));
                (
                    name,
                    done.unwrap_or_else(|| "no profile is the default".to_owned()),
                )
            }
            Self::Remove { name } => {
                all.get(name)?;
                all.profiles.remove(name);
                all.default = all.default.take().filter(|default| default != name);
                (Some(name), format!("removed profile {name}"))
            }
        };

        let text = serde_json::to_string_pretty(&all)? + "\n";
        replace(&file, text.as_bytes()).map_err(|error| CommandError::file(&file, error))?;

        if let Some(name) = name
            && is_adding
            && all.default.is_none()
        {
            eprintln!("mainstem: give --profile {name}, or run `mainstem profile use {name}`");
        }
        if matches!(self, Self::Use { .. }) {
            warn_if_overridden(&VARIABLES);
        }

        let result = json!({ "name": name, "default": all.default });
        output::show(options, &result, |_| vec![escape::line(&done)])
    }
}
