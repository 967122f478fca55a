//! The MQTT topics of the records in `mqtt.presence`.

use std::fmt::Write as _;

use mainstem_metadata::Image;

use crate::topic::{TOPIC_BYTES_MAX, has_control_character};

/// The first level of a client's topic.
pub const LEVEL: &str = "$presence";
/// Matches the topics of all clients.
pub const NAMES: &str = "$presence/+";
/// The first level of the names that EMQX gives the same events.
pub const ALIAS_LEVEL: &str = "$SYS";
/// Matches the EMQX topics of all clients.
pub const ALIASES: &str = "$SYS/brokers/+/clients/+/+";

/// Whether the first level of a topic or filter is [`LEVEL`].
#[inline]
pub fn is_name(name: &str) -> bool {
    let rest = name.strip_prefix(LEVEL);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether the messages of a topic or filter come from `mqtt.presence`.
#[inline]
pub fn holds(image: &Image, name: &str) -> bool {
    is_name(name) && image.presence_topic().is_some()
}

/// Writes the topic of a client to `out`. Returns false if the topic is too long for MQTT.
pub fn write_name(client_id: &str, out: &mut String) -> bool {
    out.clear();
    out.push_str(LEVEL);
    out.push('/');
    for character in client_id.chars() {
        let mut bytes = [0; 4];
        let bytes = character.encode_utf8(&mut bytes).as_bytes();
        if !matches!(character, '/' | '+' | '#' | '%') && !has_control_character(bytes) {
            out.push(character);
            continue;
        }
        for byte in bytes {
            // Writing to a string cannot fail.
            let _ = write!(out, "%{byte:02X}");
        }
    }
    out.len() <= TOPIC_BYTES_MAX
}

/// Returns EMQX's topic for the record whose own topic is `name`, or `None` for a tombstone. A
/// record's value begins with the event and the node, so a delivery parses no JSON.
pub fn alias(name: &str, value: &[u8]) -> Option<String> {
    let client = name.strip_prefix(LEVEL)?.strip_prefix('/')?;
    let mut fields = value.split(|byte| *byte == b',').map(std::str::from_utf8);
    let event = fields
        .next()?
        .ok()?
        .strip_prefix("{\"event\":\"")?
        .strip_suffix('"')?;
    let node = fields.next()?.ok()?.strip_prefix("\"node\":")?;
    let alias = format!("{ALIAS_LEVEL}/brokers/{node}/clients/{client}/{event}");
    (alias.len() <= TOPIC_BYTES_MAX).then_some(alias)
}

/// Converts a topic from [`alias`] back to the record's own topic.
pub fn name_of_alias(alias: &str) -> Option<String> {
    let client = alias.split('/').nth(4)?;
    Some(format!("{LEVEL}/{client}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_id_stays_one_level_and_keeps_its_identity() {
        let mut name = String::new();
        assert!(write_name("a/b+c#d%2Fé\n", &mut name));
        assert_eq!(name, "$presence/a%2Fb%2Bc%23d%252Fé%0A");
        assert!(!write_name(&"/".repeat(30_000), &mut name));
        assert!(is_name("$presence") && is_name("$presence/#") && !is_name("$presences/a"));
    }

    #[test]
    fn only_a_record_with_a_value_has_an_alias() {
        let value = br#"{"event":"connected","node":12,"seq":0}"#;
        let found = alias("$presence/a%2Fb", value);
        let expected = "$SYS/brokers/12/clients/a%2Fb/connected";
        assert_eq!(found.as_deref(), Some(expected));
        assert_eq!(name_of_alias(expected).as_deref(), Some("$presence/a%2Fb"));
        assert_eq!(alias("$presence/a", b""), None);
    }
}
