//! The layers, put on top of one another.

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
};

use crate::{
    advertise, check,
    env::HOME,
    error::{ConfigError, ConfigErrors, Place, Problem},
    file, log_level,
    mqtt_listeners::{ListenerKey, MQTT_LISTENERS_PREFIX, Settings},
    node::Config,
    server_properties::{self, Written},
    source::FileSource,
    spelling::{expand_home, respell},
    suggest::nearest,
    table::{BrokerKey, broker_key},
    units::Unit,
    value::ConfigKind,
};

/// Kafka's keys of coarser units, and the key that they set. The finest unit that is set counts,
/// wherever it is.
pub(crate) const KAFKA_UNITS: [(&str, &str); 4] = [
    ("log.retention.hours", "log.retention.ms"),
    ("log.retention.minutes", "log.retention.ms"),
    ("log.roll.hours", "log.roll.ms"),
    ("log.roll.jitter.hours", "log.roll.jitter.ms"),
];
/// Ours and Kafka's key of the time between syncs: Kafka's counts where ours is not set.
const INTERVAL_KEY: &str = "mainstem.flush.interval.ms";
const KAFKA_INTERVAL_KEY: &str = "log.flush.interval.ms";
/// The keys whose value is a path.
const PATH_KEYS: [&str; 12] = [
    "data.dir",
    "mainstem.audit.file",
    "mainstem.auth.http.ca.file",
    "mainstem.auth.http.headers.file",
    "mainstem.auth.jwt.secret.file",
    "mainstem.bootstrap.password.file",
    "mainstem.link.secrets.dir",
    "mainstem.ssl.crl.location",
    "mainstem.ssl.key.location",
    "mqtt.tls.psk.file",
    "ssl.keystore.location",
    "ssl.truststore.location",
];

/// Where the values come from.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The configuration file, if there is one.
    pub file: Option<FileSource>,
    /// Variables of the environment (name, value). Only `HOME`, those of the AWS region and those with
    /// the prefix are looked at.
    pub env: Vec<(String, String)>,
    /// Keys and values of the command line, `--set` and dedicated flags alike; later ones win.
    pub flags: Vec<(String, String)>,
}

/// Where each key that is not at its default was set last.
pub(crate) type Places = HashMap<&'static str, Place>;

/// The layers together.
#[derive(Debug)]
pub struct Loaded {
    /// The configuration, or every unknown key, invalid value and contradiction.
    pub config: Result<Config, ConfigErrors>,
    /// What was ignored or taken otherwise than written.
    pub warnings: Vec<ConfigError>,
    /// Where each key that is not at its default was set last.
    pub places: HashMap<&'static str, Place>,
    /// The keys of named MQTT listeners that were set.
    pub listener_keys: Vec<ListenerKey>,
}

#[derive(Default)]
pub(crate) struct Loader {
    pub(crate) config: Config,
    pub(crate) places: Places,
    /// Listen addresses as they were written.
    pub(crate) written: HashMap<&'static str, String>,
    /// Keys of Kafka that are yet to be translated.
    pub(crate) kafka: HashMap<&'static str, Written>,
    /// The milliseconds of the unit in which keys were set, of those that have several.
    units: HashMap<&'static str, i64>,
    /// Named MQTT listeners that are yet to be resolved.
    pub(crate) listeners: BTreeMap<String, Settings>,
    pub(crate) listener_keys: Vec<ListenerKey>,
    pub(crate) errors: Vec<ConfigError>,
    pub(crate) warnings: Vec<ConfigError>,
}

/// Puts the layers together: defaults, file, environment, command line.
///
/// # Errors
/// Every unknown key, every invalid value and every contradiction, at once.
pub fn load(sources: Sources) -> Result<Config, ConfigErrors> {
    load_in_detail(sources).config
}

/// As [`load`], with the warnings and the place of each value.
pub fn load_in_detail(sources: Sources) -> Loaded {
    let mut loader = Loader::default();
    if let Some(source) = &sources.file {
        loader.file(source);
    }
    loader.env(&sources.env);
    for (key, value) in &sources.flags {
        loader.set(key.trim(), value, Place::CommandLine);
    }
    loader.translate_kafka();
    loader.imply_advertised();
    loader.imply_s3_region(&sources.env);
    let home = sources.env.iter().find(|(name, _)| name == HOME);
    let home = Path::new(home.map_or("", |(_, home)| home));
    loader.expand_paths(home);
    loader.resolve_listeners(home);
    loader.finish()
}

/// Stands for Kafka's -1, which means never.
const A_CENTURY_MS: &str = "3153600000000";

// === impl Loader ===

impl Loader {
    /// Puts further keys on top of `config`.
    pub(crate) fn over(config: Config) -> Self {
        Self {
            config,
            ..Self::default()
        }
    }

    fn file(&mut self, source: &FileSource) {
        let document = file::read(&source.path, &source.contents);
        self.errors.extend(document.errors);
        let place = |line| Place::File {
            path: source.path.clone(),
            line,
        };
        let entries = document.entries.iter();
        let last_lines: HashMap<&str, usize> = entries.map(|it| (&*it.key, it.line)).collect();
        let mut first_lines: HashMap<&str, usize> = HashMap::new();
        for file::Entry { key, text, line } in &document.entries {
            let last_line = last_lines.get(key.as_str()).filter(|last| *last != line);
            if let Some(last) = last_line.filter(|_| document.last_duplicate_wins) {
                let problem = Problem::Ignored(format!("set again on line {last}"));
                self.warn(key, place(*line), problem);
            } else if let Some(first_line) = first_lines.insert(key, *line) {
                self.fail(key, place(*line), Problem::Duplicate { first_line });
            } else {
                self.set(key, text, place(*line));
            }
        }
        self.errors.sort_by_key(|error| error.place.line());
    }

    /// Sets a key of ours or of Kafka.
    pub(crate) fn set(&mut self, name: &str, value: &str, place: Place) {
        let is_unlimited = value.trim() == "-1";
        if is_unlimited && name == "queued.max.request.bytes" {
            let why = "the memory of requests is always limited, so the default applies";
            self.warn(name, place, Problem::Ignored(why.to_owned()));
        } else if is_unlimited && name == "connections.max.idle.ms" {
            self.set(name, A_CENTURY_MS, place);
        } else if let Some(key) = broker_key(name) {
            self.set_key(key, value, place);
        } else if let Some(rest) = name.strip_prefix(MQTT_LISTENERS_PREFIX) {
            self.set_of_listener(rest, value, place);
        } else if let Some((_, ours)) = KAFKA_UNITS.iter().find(|(theirs, _)| *theirs == name) {
            self.set_coarser(name, ours, value, place);
        } else if let Some(treatment) = server_properties::treatment(name) {
            self.set_kafka(name, treatment, value, place);
        } else {
            let suggestion = nearest(name).map(str::to_owned);
            self.fail(name, place, Problem::UnknownKey { suggestion });
        }
    }

    fn set_coarser(&mut self, name: &str, ours: &'static str, value: &str, place: Place) {
        let Unit::Time(unit_ms) = Unit::of(name) else {
            unreachable!("{name} ends with its unit");
        };
        let ms = match value.trim().parse::<i64>() {
            // No limit has no unit.
            Ok(count @ ..0) => Ok(Some(count.into())),
            Ok(count) => Ok(Some(count.saturating_mul(unit_ms).into())),
            // With a unit of its own it need not be whole hours.
            Err(_) if value.contains(char::is_alphabetic) => Unit::Time(1).parse(value.trim()),
            Err(_) => Ok(None),
        };
        match ms.and_then(|ms| ms.ok_or("expected an integer")) {
            Err(reason) => {
                let (value, reason) = (value.to_owned(), reason.to_owned());
                self.fail(name, place, Problem::Invalid { value, reason });
            }
            Ok(_) if self.units.get(ours).is_some_and(|known| *known < unit_ms) => {}
            Ok(ms) => {
                self.set(ours, &ms.to_string(), place);
                self.units.insert(ours, unit_ms);
            }
        }
    }

    fn set_key(&mut self, key: &BrokerKey, value: &str, place: Place) {
        let text = value.trim();
        // What is valid as written is never read in another way.
        let set = (key.set)(&mut self.config, text).or_else(|reason| {
            let canonical = respell(key, text)?.ok_or(reason)?;
            (key.set)(&mut self.config, &canonical)
        });
        match set {
            Ok(()) => {
                self.units.insert(key.name, 1);
                self.places.insert(key.name, place);
                if advertise::KEYS.contains(&key.name) {
                    self.written.insert(key.name, text.to_owned());
                }
            }
            Err(reason) => {
                // A secret that is too short is one all the same.
                let value = match key.kind {
                    ConfigKind::Password => "(not shown)".to_owned(),
                    // A URL may have a user and a password.
                    _ if value.contains("://") && value.contains('@') => "(not shown)".to_owned(),
                    // A mistyped URL may lack its `://`.
                    _ if key.name.ends_with(".url") && value.contains('?') => {
                        format!("{}?(hidden)", value.split('?').next().unwrap_or_default())
                    }
                    _ => value.to_owned(),
                };
                self.fail(key.name, place, Problem::Invalid { value, reason });
            }
        }
    }

    /// Puts `home` in place of the leading `~` of every path.
    pub(crate) fn expand_paths(&mut self, home: &Path) {
        for key in PATH_KEYS {
            let written = PathBuf::from(self.config.value_of(key).unwrap_or_default());
            let Some(expanded) = expand_home(&written, home) else {
                continue;
            };
            let place = self.place_of(key);
            if written.exists() {
                // A node whose data is there must not start empty somewhere else.
                let note =
                    "`~` is not expanded, because this path exists below the working directory";
                self.warn(key, place, Problem::Other(note.to_owned()));
            } else if home.as_os_str().is_empty() {
                let why = "cannot expand `~`: HOME is not set";
                self.fail(key, place, Problem::Other(why.to_owned()));
            } else {
                self.set(key, &expanded.to_string_lossy(), place);
            }
        }
    }

    fn finish(mut self) -> Loaded {
        self.config.settle();
        self.config.explicit.0.extend(self.places.keys());
        if !self.places.contains_key(INTERVAL_KEY) && self.places.contains_key(KAFKA_INTERVAL_KEY) {
            self.config.topic.take_kafka_interval();
            self.inherit_place(INTERVAL_KEY, KAFKA_INTERVAL_KEY);
        }
        if !log_level::has_default(&self.config.log_level) {
            let key = "mainstem.log.level";
            let note =
                "other modules log nothing, not even errors; begin with `info,` to keep them";
            self.warn(key, self.place_of(key), Problem::Other(note.to_owned()));
        }
        for (key, problem) in check::contradictions(&self.config) {
            self.fail(key, self.place_of(key), problem);
        }
        for (key, problem) in check::security_warnings(&self.config) {
            self.warn(key, self.place_of(key), problem);
        }
        self.warnings
            .sort_by_key(|warning| (warning.place.layer(), warning.place.line()));
        Loaded {
            config: match self.errors.is_empty() {
                true => Ok(self.config),
                false => Err(ConfigErrors(self.errors)),
            },
            warnings: self.warnings,
            places: self.places,
            listener_keys: self.listener_keys,
        }
    }

    pub(crate) fn place_of(&self, key: &str) -> Place {
        self.places.get(key).cloned().unwrap_or(Place::Default)
    }

    /// The value of `key` follows from that of `from`.
    pub(crate) fn inherit_place(&mut self, key: &'static str, from: &str) {
        self.places.insert(key, self.place_of(from));
    }

    pub(crate) fn fail(&mut self, key: &str, place: Place, problem: Problem) {
        self.errors.push(ConfigError::new(key, place, problem));
    }

    pub(crate) fn warn(&mut self, key: &str, place: Place, problem: Problem) {
        self.warnings.push(ConfigError::new(key, place, problem));
    }
}

#[cfg(test)]
mod properties_tests;
#[cfg(test)]
mod security_tests;
#[cfg(test)]
mod spelling_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tier_tests;
