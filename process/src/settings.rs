//! Loads the settings of a process from paths, environment variables and the configuration file,
//! and reports configuration errors.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use clap::builder::{PathBufValueParser, TypedValueParser};
use mainstem_config::{
    CONFIG_VARIABLE, Config, ConfigError, ConfigErrors, FileSource, HOME, Loaded, Place, Problem,
    Sources, expand_home, load_file, load_in_detail,
};
use mainstem_net::PrincipalMapper;

use crate::{escape, logging};

/// The exit code for an invalid configuration.
pub const INVALID: u8 = 2;

/// Returns a parser for paths that expands `~` to the home directory, even where the shell does
/// not, as in `--config=~/a`.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(with_home)
}

fn with_home(path: PathBuf) -> PathBuf {
    if let Some(home) = variable(HOME)
        && !path.exists()
        && let Some(expanded) = expand_home(&path, Path::new(&home))
    {
        return expanded;
    }

    path
}

/// Returns an environment variable. An empty variable counts as unset.
pub fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// The configuration file that the environment names.
pub fn config_from_environment() -> Option<PathBuf> {
    variable(CONFIG_VARIABLE).map(PathBuf::from).map(with_home)
}

/// Loads the configuration from `sources` and the optional `file`. An unreadable file is reported
/// in the result.
pub fn load(file: Option<&Path>, sources: Sources) -> Loaded {
    let read = |path| load_file(path).and_then(reject_mosquitto);
    match file.map(read).transpose() {
        Ok(file) => check_mapping_rules(load_in_detail(Sources { file, ..sources })),
        Err(errors) => Loaded {
            config: Err(errors),
            warnings: Vec::new(),
            places: Default::default(),
            listener_keys: Vec::new(),
        },
    }
}

/// Rejects a configuration file of Mosquitto. The error names the command that converts the file.
fn reject_mosquitto(file: FileSource) -> Result<FileSource, ConfigErrors> {
    const USUAL_OPTIONS: &str = "acl_file allow_anonymous autosave_interval bind_address connection \
        include_dir listener log_dest log_type max_connections max_inflight_messages \
        max_queued_messages password_file per_listener_settings persistence persistence_location \
        pid_file port";
    let is_option = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        let name = words.next().unwrap_or_default();
        USUAL_OPTIONS.split(' ').any(|usual| usual == name)
            && words.next().is_some_and(|value| !value.starts_with('='))
    };
    let Some(index) = file.contents.lines().position(is_option) else {
        return Ok(file);
    };
    let place = Place::File {
        path: file.path,
        line: index + 1,
    };
    let reason = "this is a configuration of Mosquitto; convert it with \
                  `mainstem import mosquitto FILE --out DIR`";
    Err(rejection("", Some(&place), reason.to_owned()))
}

fn rejection(key: &str, place: Option<&Place>, reason: String) -> ConfigErrors {
    ConfigErrors(vec![ConfigError {
        place: place.cloned().unwrap_or(Place::Default),
        key: key.to_owned(),
        problem: Problem::Other(reason),
    }])
}

/// Validates the principal mapping rules. The configuration crate keeps the rules as text, and only
/// the network crate knows the syntax.
fn check_mapping_rules(mut loaded: Loaded) -> Loaded {
    const KEY: &str = "ssl.principal.mapping.rules";
    if let Ok(config) = &loaded.config
        && let Err(error) = PrincipalMapper::parse(&config.tls.principal_mapping_rules)
    {
        loaded.config = Err(rejection(KEY, loaded.places.get(KEY), error.to_string()));
    }
    for key in &loaded.listener_keys {
        if loaded.config.is_ok()
            && key.name.ends_with(".principal.mapping.rules")
            && let Some(Err(error)) = key.value.as_deref().map(PrincipalMapper::parse)
        {
            loaded.config = Err(rejection(&key.name, Some(&key.place), error.to_string()));
        }
    }
    loaded
}

/// Prints the warnings and the errors; returns the configuration if there are no errors.
pub fn report(loaded: &Loaded) -> Option<&Config> {
    let line = |problem: &ConfigError| escape::line(&problem.to_string());
    for warning in &loaded.warnings {
        eprintln!("warning: {}", line(warning));
    }
    let config = loaded.config.as_ref().inspect_err(|errors| {
        for error in &errors.0 {
            eprintln!("{}", line(error));
        }
    });
    let config = config.ok()?;
    let filter = logging::filter(config).inspect_err(|error| eprintln!("{}", escape::line(error)));
    filter.is_ok().then_some(config)
}
