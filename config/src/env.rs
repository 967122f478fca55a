//! The environment layer of the configuration, which maps variables to keys.

use std::collections::HashMap;

use crate::{
    error::{Place, Problem},
    image::IMAGE_VARIABLE,
    kafka_variables::KAFKA_PREFIX,
    load::{KAFKA_UNITS, Loader},
    server_properties::TRANSLATED,
    suggest::nearest,
    table::broker_keys,
    tier::S3Credentials,
};

/// The prefix of every variable that sets a key.
///
/// An unknown variable with this prefix causes only a warning, because Kubernetes sets such
/// variables in every pod when a Service's name begins with `mainstem`.
pub const ENV_PREFIX: &str = "MAINSTEM_";
/// The variable that names the configuration file. The variable sets no key.
pub const CONFIG_VARIABLE: &str = "MAINSTEM_CONFIG";
/// The variable that names a command-line profile. The variable sets no key.
pub const PROFILE_VARIABLE: &str = "MAINSTEM_PROFILE";
/// The variable that `~` stands for.
pub const HOME: &str = "HOME";
/// The variables from which AWS tools take the region, in order of precedence.
const AWS_REGIONS: [&str; 2] = ["AWS_REGION", "AWS_DEFAULT_REGION"];

/// Returns the process's variables that [`load`](crate::load) uses. Invalid UTF-8 is replaced, so
/// that the loader rejects the value and names the variable, instead of the process panicking.
pub fn process_env() -> Vec<(String, String)> {
    std::env::vars_os()
        .map(|(name, value)| {
            let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
            (text(name), text(value))
        })
        .filter(|(name, _)| {
            name.starts_with(ENV_PREFIX)
                || name.starts_with(KAFKA_PREFIX)
                || [HOME, IMAGE_VARIABLE].contains(&name.as_str())
                || AWS_REGIONS.contains(&name.as_str())
        })
        .collect()
}

/// Returns the variable that sets `key`. A leading `mainstem.` in the key is not repeated.
pub(crate) fn env_name(key: &str) -> String {
    let key = key.strip_prefix("mainstem.").unwrap_or(key);
    let upper = key.to_ascii_uppercase();
    format!("{ENV_PREFIX}{}", upper.replace(['.', '-'], "_"))
}

/// Returns every key that a variable can set.
pub(crate) fn settable_names() -> impl Iterator<Item = &'static str> {
    let ours = broker_keys().iter().map(|key| key.name);
    ours.chain(KAFKA_UNITS.map(|(name, _)| name))
        // `MAINSTEM_LOG_DIR` is excluded: the name suggests log files, but the value would move the
        // data.
        .chain(TRANSLATED.into_iter().filter(|name| *name != "log.dir"))
}

// === impl Loader ===

impl Loader {
    pub(crate) fn env(&mut self, variables: &[(String, String)]) {
        let by_variable: HashMap<String, &'static str> = settable_names()
            .map(|name| (env_name(name), name))
            .collect();
        let mut ours: Vec<&(String, String)> = variables
            .iter()
            .filter(|(name, _)| name.starts_with(ENV_PREFIX))
            .filter(|(name, _)| ![CONFIG_VARIABLE, PROFILE_VARIABLE].contains(&name.as_str()))
            .collect();
        // The environment has no order, so sorting makes the messages deterministic.
        ours.sort();
        for (name, value) in &ours {
            let place = Place::Env { name: name.clone() };
            if let Some(key) = by_variable.get(name) {
                self.set(key, value, place);
            } else if let Some(key) = crate::mqtt_listeners::key_of_variable(name) {
                self.set(&key, value, place);
            } else {
                self.unknown_variable(name, place);
            }
        }
    }

    /// Takes the S3 region from AWS's variables if the credentials come from the environment and
    /// the key is not set.
    pub(crate) fn imply_s3_region(&mut self, variables: &[(String, String)]) {
        let key = "mainstem.tier.s3.region";
        if self.config.tier.s3_credentials != S3Credentials::Environment
            || self.places.contains_key(key)
        {
            return;
        }
        let found = AWS_REGIONS.into_iter().find_map(|wanted| {
            variables
                .iter()
                .find(|(name, value)| name == wanted && !value.is_empty())
        });
        if let Some((name, value)) = found {
            self.set(key, value, Place::Env { name: name.clone() });
        }
    }

    fn unknown_variable(&mut self, name: &str, place: Place) {
        let bare = name.strip_prefix(ENV_PREFIX).unwrap_or(name);
        // The variables of a Service named exactly `mainstem` appear in every typical deployment,
        // and cause no warning.
        if is_service_link(bare) {
            return;
        }

        let mut endings = bare.match_indices('_').map(|(at, _)| &bare[at + 1..]);
        if endings.any(is_service_link) {
            self.warn("", place, Problem::UnknownVariable { suggestion: None });
            return;
        }

        // Such a variable is surely meant for the node, and may hold a security setting.
        if bare.starts_with(ENV_PREFIX) {
            let text = format!("the prefix is not repeated: use {bare}");
            self.fail("", place, Problem::Other(text));
            return;
        }

        let suggestion = nearest(bare).map(env_name);
        self.warn("", place, Problem::UnknownVariable { suggestion });
    }
}

/// Whether `rest` is a suffix that Kubernetes appends to a Service's name to form a variable:
/// `PORT`, `PORT_<number>_<protocol>` with an optional detail, `SERVICE_HOST`, or `SERVICE_PORT`
/// with an optional name.
pub(crate) fn is_service_link(rest: &str) -> bool {
    let is_port_name = |text: &str| {
        let legal = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
        !text.is_empty() && text.chars().all(legal)
    };
    matches!(rest, "PORT" | "SERVICE_HOST" | "SERVICE_PORT")
        || rest.strip_prefix("SERVICE_PORT_").is_some_and(is_port_name)
        || rest.strip_prefix("PORT_").is_some_and(is_linked_port)
}

/// Whether `text` is `<number>_<protocol>`, with an optional detail.
fn is_linked_port(text: &str) -> bool {
    let mut parts = text.split('_');
    let number = parts.next().is_some_and(|part| part.parse::<u16>().is_ok());
    let protocol = matches!(parts.next(), Some("TCP" | "UDP" | "SCTP"));
    let detail = matches!(parts.next(), None | Some("PROTO" | "PORT" | "ADDR"));
    number && protocol && detail && parts.next().is_none()
}
