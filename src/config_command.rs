//! `mainstem config`: checks a file, or shows what a node would run with.

use std::{
    io::{self, Write as _},
    path::Path,
    process::ExitCode,
};

use mainstem_config::{
    BrokerKey, Config, ConfigError, ConfigErrors, ConfigKind, HOME, Loaded, Place, Problem,
    Sources, broker_keys, load_file, load_in_detail, process_env, toml_assignment,
};
use mainstem_env::Env;
use mainstem_net::PrincipalMapper;
use serde_json::{Map, json};

use crate::{
    cli::{ConfigCommand, ShowArguments},
    escape, logging,
};

/// The exit code for an invalid configuration.
pub(crate) const INVALID: u8 = 2;

pub(crate) fn run(command: &ConfigCommand) -> ExitCode {
    let text = match command {
        ConfigCommand::Check { file } => check(file),
        ConfigCommand::Show(arguments) => show(arguments),
    };
    let Some(text) = text else {
        return ExitCode::from(INVALID);
    };
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            eprintln!("mainstem: {error}");
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

/// The layers with a file, if it can be read.
pub(crate) fn load(file: Option<&Path>, sources: Sources) -> Loaded {
    match file.map(load_file).transpose() {
        Ok(file) => check_mapping_rules(load_in_detail(Sources { file, ..sources })),
        Err(errors) => Loaded {
            config: Err(errors),
            warnings: Vec::new(),
            places: Default::default(),
            listener_keys: Vec::new(),
        },
    }
}

fn rejection(key: &str, place: Option<&Place>, reason: String) -> ConfigErrors {
    ConfigErrors(vec![ConfigError {
        place: place.cloned().unwrap_or(Place::Default),
        key: key.to_owned(),
        problem: Problem::Other(reason),
    }])
}

/// The configuration crate keeps the rules as text; the network crate knows their syntax.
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
pub(crate) fn report(loaded: &Loaded) -> Option<&Config> {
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

fn check(file: &Path) -> Option<String> {
    let mut sources = Sources {
        env: process_env(),
        ..Sources::default()
    };
    sources.env.retain(|(name, _)| name == HOME);
    warn_of_files(report(&load(Some(file), sources))?);
    Some(format!("{}: valid\n", file.display()))
}

/// They are no errors, because the node may run on another machine.
fn warn_of_files(config: &Config) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let checking = async { mainstem::unusable_files(&Env::real(), config).await };
    let problems = match runtime {
        Ok(runtime) => runtime.block_on(checking),
        Err(error) => vec![format!("failed to check the files that it names: {error}")],
    };
    for problem in problems {
        eprintln!("warning: {}", escape::line(&problem));
    }
}

fn show(arguments: &ShowArguments) -> Option<String> {
    let file = arguments.file.clone().or_else(|| arguments.serve.file());
    let loaded = load(file.as_deref(), arguments.serve.sources());
    let mut config = report(&loaded)?.clone();
    config.cluster.listen = config.cluster.listen_address();
    let mut keys: Vec<&BrokerKey> = broker_keys().iter().collect();
    keys.sort_by_key(|key| key.name);
    let (mut text, mut object) = (String::new(), Map::new());
    for key in keys {
        let source = loaded.places.get(key.name).unwrap_or(&Place::Default);
        let is_hidden = key.kind == ConfigKind::Password && *source != Place::Default;
        let value = config.value_of(key.name).filter(|_| !is_hidden);
        let line = match &value {
            Some(value) => format!("{}  # {source}", toml_assignment(key, value)),
            None => format!("# {} is hidden  # {source}", key.name),
        };
        text.push_str(&escape::line(&line));
        text.push('\n');
        let shown = json!({ "value": value, "source": source.to_string() });
        object.insert(key.name.to_owned(), shown);
    }
    for key in &loaded.listener_keys {
        let (name, source) = (&key.name, &key.place);
        let line = match &key.value {
            Some(value) => format!("{name} = {}  # {source}", json!(value)),
            None => format!("# {name} is hidden  # {source}"),
        };
        text.push_str(&escape::line(&line));
        text.push('\n');
        let shown = json!({ "value": key.value, "source": source.to_string() });
        object.insert(name.clone(), shown);
    }
    Some(match arguments.json {
        true => escape::json(&format!("{:#}\n", json!(object))),
        false => text,
    })
}
