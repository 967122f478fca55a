//! Accepts alternative spellings of values in files, variables and flags. Kafka's admin API does
//! not use this module, and stays as strict as in Kafka.

use std::path::{Path, PathBuf};

use crate::{
    address::{AddressError, resolve_address},
    log_level,
    table::BrokerKey,
    units::Unit,
    value::{Allowed, ConfigKind},
};

/// Returns the canonical spelling of a value that `key` has rejected, or `Ok(None)` if there is
/// none.
///
/// # Errors
/// The value is invalid, and the reason is more specific than the key's own.
pub(crate) fn respell(key: &BrokerKey, text: &str) -> Result<Option<String>, String> {
    match key.kind {
        ConfigKind::Boolean => Ok(boolean(text).map(|value| value.to_string())),
        ConfigKind::Short | ConfigKind::Int | ConfigKind::Long | ConfigKind::Double => {
            let number = Unit::of(key.name).parse(text)?;
            Ok(number.map(|number| number.to_string()))
        }
        ConfigKind::Password | ConfigKind::Class => Ok(None),
        ConfigKind::String | ConfigKind::List => match key.name {
            "mainstem.log.level" => Ok(Some(log_level::respell(text))),
            "kafka.listeners" => named_addresses(text),
            // These values are case-sensitive, so lower case would change the meaning.
            "mainstem.bootstrap.user"
            | "mainstem.tier.url"
            | "mainstem.backup.url"
            | "mainstem.auth.http.url"
            | "schema.registry.url"
            | "sasl.oauthbearer.jwks.endpoint.url" => Ok(None),
            name if name.ends_with(".listen") => address(text),
            _ => Ok(Some(word(&key.allowed, text))),
        },
    }
}

/// Replaces a leading `~` in `path` with `home`. Returns `None` if the path has no leading `~`.
pub fn expand_home(path: &Path, home: &Path) -> Option<PathBuf> {
    let rest = path.strip_prefix("~").ok()?;
    Some(home.components().chain(rest.components()).collect())
}

fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "yes" | "on" => Some(true),
        "0" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Converts `text` to the letter case of the allowed words, and removes blanks around commas.
fn word(allowed: &Allowed, text: &str) -> String {
    let items: Vec<&str> = text.split(',').map(str::trim).collect();
    let text = items.join(",");
    let words = match allowed {
        Allowed::OneOf(words) => *words,
        _ => &[],
    };
    let known = words.iter().find(|word| word.eq_ignore_ascii_case(&text));
    known.map_or_else(|| text.to_ascii_lowercase(), |word| (*word).to_owned())
}

fn address(text: &str) -> Result<Option<String>, String> {
    match resolve_address(text) {
        Ok(address) => Ok(Some(address.to_string())),
        Err(AddressError::Form) => Ok(None),
        Err(error) => Err(error.to_string()),
    }
}

fn named_addresses(text: &str) -> Result<Option<String>, String> {
    let items = text.split(',').map(|item| {
        let Some((name, listen)) = item.trim().split_once("://") else {
            return Ok(None);
        };
        Ok(address(listen)?.map(|address| format!("{name}://{address}")))
    });
    let items = items.collect::<Result<Option<Vec<_>>, String>>()?;
    Ok(items.map(|items| items.join(",")))
}
