//! Generates the reference file, `config/mainstem.toml`.

use crate::{
    env::env_name,
    table::{BrokerKey, broker_keys},
    value::ConfigKind,
};

/// The maximum width of a comment line.
const WIDTH: usize = 96;

const HEAD: &str = "\
# Every Mainstem configuration key with its default, commented out. All keys are optional.
#
# Generated from the key table in the source (a test compares them): change the table, not this
# file. Set a key here, in the environment variable listed with it, or on the command line
# (--set key=value); each of these overrides the one before. A TOML table is a key prefix:
#     [mqtt]
#     listen = \"127.0.0.1:1884\"
# is the same as mqtt.listen = \"127.0.0.1:1884\". Unknown keys are errors.
# Sizes and durations may have a unit, in quotes: \"64MiB\", \"10MB\", \"30s\", \"7d\".
";

/// Renders the reference file: every broker key with documentation, allowed values, environment
/// variable and commented-out default.
pub fn reference_toml() -> String {
    let mut text = HEAD.to_owned();
    let mut section = "";
    for key in broker_keys() {
        if key.section != section {
            section = key.section;
            text.push_str(&format!("\n\n# ==== {section} ====\n"));
        }
        text.push('\n');
        comment(&mut text, key.doc);
        let allowed = format!(
            "Allowed: {}. Environment: {}",
            key.allowed,
            env_name(key.name)
        );
        comment(&mut text, &allowed);
        text.push_str(&format!("#{}\n", toml_assignment(key, &key.default)));
    }
    text
}

/// Returns the key's name for TOML. A name that is also the prefix of another key is quoted,
/// because the bare name would be both a table and a value.
fn written_name(key: &BrokerKey) -> String {
    let table = format!("{}.", key.name);
    if broker_keys()
        .iter()
        .any(|other| other.name.starts_with(&table))
    {
        format!("\"{}\"", key.name)
    } else {
        key.name.to_owned()
    }
}

/// Returns the TOML assignment of `value` to `key`.
pub fn toml_assignment(key: &BrokerKey, value: &str) -> String {
    format!("{} = {}", written_name(key), toml_value(key, value))
}

fn toml_value(key: &BrokerKey, value: &str) -> String {
    match key.kind {
        ConfigKind::Boolean
        | ConfigKind::Int
        | ConfigKind::Short
        | ConfigKind::Long
        | ConfigKind::Double => value.to_owned(),
        _ => toml::Value::from(value).to_string(),
    }
}

/// Appends `sentence` as comment lines, wrapped between words.
fn comment(text: &mut String, sentence: &str) {
    let mut line = String::from("#");
    for word in sentence.split_whitespace() {
        if line.len() + 1 + word.len() > WIDTH {
            text.push_str(&line);
            text.push('\n');
            line = String::from("#");
        }
        line.push(' ');
        line.push_str(word);
    }
    text.push_str(&line);
    text.push('\n');
}

#[cfg(test)]
mod tests;
