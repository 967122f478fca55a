//! `mainstem config` checks a configuration file, or shows a node's effective configuration.

use std::{
    io::{self, Write as _},
    path::Path,
    process::ExitCode,
};

use mainstem_config::{
    BrokerKey, Config, ConfigKind, HOME, KEYS_THAT_COUNT_IF_SET, Place, Sources, TierUrl,
    broker_keys, process_env, toml_assignment,
};
use mainstem_env::{Env, worker_count};
use mainstem_process::{
    connections::{files_max, mqtt_connections_max},
    escape, logging, memory,
    settings::{INVALID, load, report},
};
use serde_json::{Map, json};

use crate::{
    UnusableFiles,
    arguments::{ConfigCommand, ShowArguments},
};

pub(crate) fn run(command: &ConfigCommand, unusable_files: UnusableFiles) -> ExitCode {
    match command {
        ConfigCommand::Check { file, json } => check(file, *json, unusable_files),
        ConfigCommand::Show(arguments) => match show(arguments) {
            Some(text) => print(&text, ExitCode::SUCCESS),
            None => ExitCode::from(INVALID),
        },
    }
}

/// Prints `text`, and returns `code` unless that fails.
fn print(text: &str, code: ExitCode) -> ExitCode {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            eprintln!("mainstem: {error}");
            ExitCode::FAILURE
        }
        _ => code,
    }
}

fn check(file: &Path, is_json: bool, unusable_files: UnusableFiles) -> ExitCode {
    let mut sources = Sources {
        env: process_env(),
        ..Sources::default()
    };
    sources.env.retain(|(name, _)| name == HOME);
    let loaded = load(Some(file), sources);
    let config = report(&loaded);

    let mut warnings: Vec<_> = loaded.warnings.iter().map(ToString::to_string).collect();
    let mut code = ExitCode::from(INVALID);
    if let Some(config) = config {
        warnings.extend(warn_of_files(config, unusable_files));
        code = ExitCode::SUCCESS;
    }

    let file = file.display().to_string();
    if is_json {
        let errors: Vec<String> = match &loaded.config {
            Ok(config) => logging::filter(config).err().into_iter().collect(),
            Err(errors) => errors.0.iter().map(ToString::to_string).collect(),
        };
        let result = json!({
            "file": file, "valid": config.is_some(), "errors": errors, "warnings": warnings,
        });
        print(&escape::json(&format!("{result:#}\n")), code)
    } else if config.is_some() {
        print(&format!("{file}: valid\n"), code)
    } else {
        code
    }
}

/// Warns about unusable files that the configuration names, and returns the warnings. Such a file
/// is not an error, because the node may run on another machine.
fn warn_of_files(config: &Config, unusable_files: UnusableFiles) -> Vec<String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let checking = async { unusable_files(&Env::real(), config).await };
    let mut problems = match runtime {
        Ok(runtime) => runtime.block_on(checking),
        Err(error) => vec![format!("failed to check the files that it names: {error}")],
    };
    problems.extend(missing_backup_directory(config));
    for problem in &problems {
        eprintln!("warning: {}", escape::line(problem));
    }
    problems
}

/// Describes a directory of backups that does not exist. A node never creates that directory,
/// because the directory may be a volume that is not mounted.
fn missing_backup_directory(config: &Config) -> Option<String> {
    let TierUrl::Directory(path) = &config.backup.url else {
        return None;
    };
    (!path.is_dir()).then(|| {
        let path = path.display();
        format!("mainstem.backup.url: {path} is not a directory, so backups will fail until you create it")
    })
}

fn show(arguments: &ShowArguments) -> Option<String> {
    let file = arguments.file.clone().or_else(|| arguments.serve.file());
    let loaded = load(file.as_deref(), arguments.serve.sources());
    let mut config = report(&loaded)?.clone();
    config.cluster.listen = config.cluster.listen_address();
    if let Some(count) = worker_count() {
        config.fit_to_workers(count.get());
    }
    config.fit_to_memory(memory::limit_bytes());
    config.mqtt.connections_max = mqtt_connections_max(&config, files_max(), memory::limit_bytes());

    let mut keys: Vec<&BrokerKey> = broker_keys().iter().collect();
    keys.sort_by_key(|key| key.name);
    let mut text = String::new();
    let mut object = Map::new();
    for key in keys {
        let source = loaded.places.get(key.name).unwrap_or(&Place::Default);
        let is_hidden = key.kind == ConfigKind::Password && *source != Place::Default;
        // A URL without the secret parts would be valid TOML with a different meaning, so the whole
        // URL is hidden.
        let is_shown = |value: &String| !is_hidden && escape::without_url_secrets(value) == *value;
        let value = config.value_of(key.name).filter(is_shown);
        // Such a default is commented out, so that the output can be saved as a configuration.
        let must_stay_unset =
            *source == Place::Default && KEYS_THAT_COUNT_IF_SET.contains(&key.name);
        let line = match &value {
            Some(value) if must_stay_unset => {
                format!("# {}  # {source}", toml_assignment(key, value))
            }
            Some(value) => format!("{}  # {source}", toml_assignment(key, value)),
            None => format!("# {} is hidden  # {source}", key.name),
        };
        text.push_str(&escape::line(&line));
        text.push('\n');
        let shown = json!({ "value": value, "source": source.to_string() });
        object.insert(key.name.to_owned(), shown);
    }
    for key in &loaded.listener_keys {
        let name = &key.name;
        let source = &key.place;
        let line = match &key.value {
            Some(value) => format!("{name} = {}  # {source}", json!(value)),
            None => format!("# {name} is hidden  # {source}"),
        };
        text.push_str(&escape::line(&line));
        text.push('\n');
        let shown = json!({ "value": key.value, "source": source.to_string() });
        object.insert(name.clone(), shown);
    }
    Some(if arguments.json {
        escape::json(&format!("{:#}\n", json!(object)))
    } else {
        text
    })
}
