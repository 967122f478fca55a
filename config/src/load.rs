//! Builds a configuration from the layers: defaults, file, environment and command line.
//!
//! The loader collects all errors and warnings instead of stopping at the first, and remembers
//! where each value was set, so that one run reports every mistake.

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
};

use crate::{
    advertise, check,
    env::HOME,
    error::{ConfigError, ConfigErrors, Place, Problem},
    exposure::FileSecrets,
    file,
    image::{self, ImageStart},
    log_level,
    mqtt_listeners::{ListenerKey, ListenerSettings, MQTT_LISTENERS_PREFIX},
    node::Config,
    server_properties::{self, KafkaSetting},
    source::FileSource,
    spelling::{expand_home, respell},
    suggest::nearest,
    table::{BrokerKey, broker_key},
    units::Unit,
    value::ConfigKind,
};

/// Kafka's keys with coarser units, each with the millisecond key that it sets. The finest unit
/// that is set wins, regardless of the layer.
pub(crate) const KAFKA_UNITS: [(&str, &str); 4] = [
    ("log.retention.hours", "log.retention.ms"),
    ("log.retention.minutes", "log.retention.ms"),
    ("log.roll.hours", "log.roll.ms"),
    ("log.roll.jitter.hours", "log.roll.jitter.ms"),
];
/// The key for the time between syncs. Kafka's key applies if Mainstem's is not set.
const INTERVAL_KEY: &str = "mainstem.flush.interval.ms";
const KAFKA_INTERVAL_KEY: &str = "log.flush.interval.ms";
/// The keys whose value is a path.
const PATH_KEYS: [&str; 14] = [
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
    "schema.registry.ca.file",
    "schema.registry.login.file",
    "ssl.keystore.location",
    "ssl.truststore.location",
];

/// The inputs of [`load`].
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The configuration file, if there is one.
    pub file: Option<FileSource>,
    /// Environment variables as names and values. Only `HOME`, the AWS region variables, the
    /// image's variable and variables with the prefix `MAINSTEM_` or `KAFKA_` are used.
    pub env: Vec<(String, String)>,
    /// The keys and values from the command line, from both `--set` and dedicated flags. Later
    /// entries win.
    pub flags: Vec<(String, String)>,
}

/// The place where each key was last set. Keys that were never set have no entry.
pub(crate) type Places = HashMap<&'static str, Place>;

/// The detailed result of loading a configuration.
#[derive(Debug)]
pub struct Loaded {
    /// The configuration, or every unknown key, invalid value and contradiction.
    pub config: Result<Config, ConfigErrors>,
    /// The settings that were ignored, or interpreted differently than written.
    pub warnings: Vec<ConfigError>,
    /// The place where each key was last set. Keys that were never set have no entry.
    pub places: HashMap<&'static str, Place>,
    /// The keys of named MQTT listeners that were set.
    pub listener_keys: Vec<ListenerKey>,
}

#[derive(Default)]
pub(crate) struct Loader {
    pub(crate) config: Config,
    pub(crate) places: Places,
    /// The original text of the listen addresses.
    pub(crate) written: HashMap<&'static str, String>,
    /// The Kafka keys that are not translated yet.
    pub(crate) kafka: HashMap<&'static str, KafkaSetting>,
    /// The unit in which each key was set, in milliseconds, for choosing among keys with several
    /// units.
    units: HashMap<&'static str, i64>,
    /// The named MQTT listeners that are not resolved yet.
    pub(crate) listeners: BTreeMap<String, ListenerSettings>,
    pub(crate) listener_keys: Vec<ListenerKey>,
    pub(crate) errors: Vec<ConfigError>,
    pub(crate) warnings: Vec<ConfigError>,
}

/// Loads a configuration from the layers: defaults, file, environment, command line.
///
/// # Errors
/// Every unknown key, every invalid value and every contradiction, at once.
pub fn load(sources: Sources) -> Result<Config, ConfigErrors> {
    load_in_detail(sources).config
}

/// Like [`load`], but also returns the warnings and the place of each value.
pub fn load_in_detail(sources: Sources) -> Loaded {
    let mut loader = Loader::default();
    if let Some(source) = &sources.file {
        loader.file(source);
    }
    let is_file_secured = loader.config.security.enable;
    loader.env(&sources.env);
    for (key, value) in &sources.flags {
        loader.set(key.trim(), value, Place::CommandLine);
    }

    if let Some(source) = &sources.file {
        loader.complete_import(source);
    }

    let image = ImageStart::of(&sources.env);
    if image.is_some() {
        loader.report_kafka_variables(&sources.env);
    }
    if image == Some(ImageStart::Entrypoint) && !is_file_secured {
        loader.open_image_listeners();
    }
    loader.translate_kafka();
    if let Some(start) = image {
        loader.advertise_image(start, is_file_secured);
    }

    loader.imply_advertised();
    loader.imply_s3_region(&sources.env);

    let home = sources.env.iter().find(|(name, _)| name == HOME);
    let home = Path::new(home.map_or("", |(_, home)| home));
    loader.expand_paths(home);
    loader.resolve_listeners(home);

    if image == Some(ImageStart::Entrypoint) {
        loader.warn_of_loopback();
    }

    loader.finish()
}

/// The substitute for Kafka's -1, which means never.
const A_CENTURY_MS: &str = "3153600000000";

// === impl Loader ===

impl Loader {
    /// Creates a loader that sets further keys on top of `config`.
    pub(crate) fn over(config: Config) -> Self {
        Self {
            config,
            ..Self::default()
        }
    }

    fn file(&mut self, source: &FileSource) {
        let document = file::read(&source.path, &source.contents);
        self.config.file_secrets = FileSecrets::of(&source.path, &document.entries);
        self.errors.extend(document.errors);

        let place = |line| Place::File {
            path: source.path.clone(),
            line,
        };
        let last_lines: HashMap<&str, usize> = document
            .entries
            .iter()
            .map(|entry| (&*entry.key, entry.line))
            .collect();

        let mut first_lines: HashMap<&str, usize> = HashMap::new();
        for file::Entry { key, text, line } in &document.entries {
            let last_line = last_lines.get(key.as_str()).filter(|last| *last != line);
            if let Some(last) = last_line
                && document.last_duplicate_wins
            {
                let problem = Problem::Ignored(format!("set again on line {last}"));
                self.warn(key, place(*line), problem);
            } else if let Some(first_line) = first_lines.insert(key, *line) {
                self.fail(key, place(*line), Problem::Duplicate { first_line });
            } else {
                if text.starts_with(['“', '„', '‘']) {
                    let note = "the curly quotes are taken as part of the value";
                    self.warn(key, place(*line), Problem::Other(note.to_owned()));
                }
                self.set(key, text, place(*line));
            }
        }

        self.errors.sort_by_key(|error| error.place.line());
    }

    /// Adds Mosquitto's limit on waiting QoS 0 messages to a file that `import mosquitto` of 0.5.0 has
    /// written. Such a file has only a limit of 10 s, which skips messages that Mosquitto delivers.
    fn complete_import(&mut self, source: &FileSource) {
        const KEY: &str = "mqtt.qos0.backlog.messages";
        const LAG_KEY: &str = "mqtt.qos0.lag.max.ms";
        let mqtt = &self.config.mqtt;
        let place = self.place_of(LAG_KEY);
        if !source.contents.starts_with("# Imported from Mosquitto.")
            || !matches!(place, Place::File { .. })
            || mqtt.qos0_lag_ms_max != 10_000
            || self.places.contains_key(KEY)
        {
            return;
        }

        // The import has copied `max_queued_messages`, whose default is 1,000 and whose 0 is no limit.
        let count = match mqtt.backlog_messages_max {
            0 if !self.places.contains_key("mqtt.max.backlog.messages") => 1000,
            count @ 1..1_000_000 => count,
            _ => 1_000_000,
        };

        let note = format!(
            "in a file imported from Mosquitto, this implies {KEY} = {count}; set that key, to 0 if \
             the time alone is to count"
        );
        self.warn(LAG_KEY, place.clone(), Problem::Other(note));
        self.set(KEY, &count.to_string(), place);
    }

    /// Sets a Mainstem or Kafka key. An unknown key or an invalid value is recorded as an error.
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
            // A negative value means no limit, and is not scaled.
            Ok(count @ ..0) => Ok(Some(count.into())),
            Ok(count) => Ok(Some(count.saturating_mul(unit_ms).into())),
            // A value with an explicit unit need not be a whole number of hours.
            Err(_) if value.contains(char::is_alphabetic) => Unit::Time(1).parse(value.trim()),
            Err(_) => Ok(None),
        };
        match ms.and_then(|ms| ms.ok_or("expected an integer")) {
            Err(reason) => {
                let value = value.to_owned();
                let reason = reason.to_owned();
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
        // A value that is valid as written is never reinterpreted.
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
                // An invalid secret, such as one that is too short, must still stay hidden.
                let value = match key.kind {
                    ConfigKind::Password => "(not shown)".to_owned(),
                    // A URL may contain a user and a password.
                    _ if value.contains("://") && value.contains('@') => "(not shown)".to_owned(),
                    // A mistyped URL may lack the `://`.
                    _ if key.name.ends_with(".url") && value.contains('?') => {
                        format!("{}?(hidden)", value.split('?').next().unwrap_or_default())
                    }
                    _ => value.to_owned(),
                };
                self.fail(key.name, place, Problem::Invalid { value, reason });
            }
        }
    }

    /// Replaces the leading `~` of every path with `home`.
    pub(crate) fn expand_paths(&mut self, home: &Path) {
        for key in PATH_KEYS {
            let written = PathBuf::from(self.config.value_of(key).unwrap_or_default());
            let Some(expanded) = expand_home(&written, home) else {
                continue;
            };
            let place = self.place_of(key);
            if written.exists() {
                // A node with data in a directory literally named `~` must not start empty
                // elsewhere.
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
        self.config.fit_internal_topics();
        self.config.fit_v3_expiry();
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
            let place = self.place_of(key);
            let problem = image::with_remedies(key, &place, problem);
            self.fail(key, place, problem);
        }
        for (key, problem) in check::security_warnings(&self.config) {
            self.warn(key, self.place_of(key), problem);
        }

        self.warnings
            .sort_by_key(|warning| (warning.place.layer(), warning.place.line()));
        Loaded {
            config: if self.errors.is_empty() {
                Ok(self.config)
            } else {
                Err(ConfigErrors(self.errors))
            },
            warnings: self.warnings,
            places: self.places,
            listener_keys: self.listener_keys,
        }
    }

    pub(crate) fn place_of(&self, key: &str) -> Place {
        self.places.get(key).cloned().unwrap_or(Place::Default)
    }

    /// Records that the value of `key` is derived from the key `from`.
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
mod image_tests;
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
