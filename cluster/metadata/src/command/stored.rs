//! The envelope in which commands are stored.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error, MapAccess, Visitor},
};

use super::{COMMAND_FORMAT, Command};

/// The oldest format that this build reads.
const COMMAND_FORMAT_MIN: u16 = 1;

/// The first format whose [`Command::SealAndOpen`] names the next segment's replicas. In older
/// formats, that name stands for [`Command::SealAndOpenSingle`].
const PLACED_SEALS: u16 = 3;

/// A command with its format number, as stored in the log.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Envelope {
    format: u16,
    pub(crate) command: Command,
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum EnvelopeField {
    Format,
    Command,
}

/// Reads an envelope. The format is written first, so a command of a current format is decoded
/// straight from its text.
struct EnvelopeVisitor;

/// The value of an envelope's field `command`.
enum StoredCommand {
    Decoded(Command),
    /// A command whose format is old, unsupported, or not known yet.
    Undecoded(serde_json::Value),
}

/// The reason why a stored command cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnvelopeError {
    #[error(
        "unsupported metadata command format {0}; this build reads formats up to {COMMAND_FORMAT}"
    )]
    Format(u16),
    #[error("failed to decode metadata command: {0}")]
    Command(String),
}

// === impl Envelope ===

impl Envelope {
    pub(crate) fn new(command: Command) -> Self {
        Self {
            format: command.feature_level().metadata_format(),
            command,
        }
    }
}

impl<'de> Deserialize<'de> for Envelope {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(EnvelopeVisitor)
    }
}

// === impl EnvelopeVisitor ===

impl<'de> Visitor<'de> for EnvelopeVisitor {
    type Value = Envelope;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a metadata command with its format")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Envelope, A::Error> {
        let mut format = None;
        let mut command = None;
        while let Some(field) = map.next_key()? {
            match field {
                EnvelopeField::Format if format.is_none() => format = Some(map.next_value()?),
                EnvelopeField::Format => return Err(Error::duplicate_field("format")),
                EnvelopeField::Command if command.is_none() => {
                    command = Some(StoredCommand::read(&mut map, format)?);
                }
                EnvelopeField::Command => return Err(Error::duplicate_field("command")),
            }
        }

        let format = format.ok_or_else(|| A::Error::missing_field("format"))?;
        let stored = command.ok_or_else(|| A::Error::missing_field("command"))?;
        let command = stored.decode(format).map_err(A::Error::custom)?;
        Ok(Envelope::new(command))
    }
}

// === impl StoredCommand ===

impl StoredCommand {
    fn read<'de, A: MapAccess<'de>>(map: &mut A, format: Option<u16>) -> Result<Self, A::Error> {
        if !matches!(format, Some(PLACED_SEALS..=COMMAND_FORMAT)) {
            return map.next_value().map(Self::Undecoded);
        }

        map.next_value()
            .map(Self::Decoded)
            .map_err(|error| Error::custom(EnvelopeError::Command(error.to_string())))
    }

    fn decode(self, format: u16) -> Result<Command, EnvelopeError> {
        let mut command = match self {
            Self::Decoded(command) => return Ok(command),
            Self::Undecoded(command) => command,
        };
        if !(COMMAND_FORMAT_MIN..=COMMAND_FORMAT).contains(&format) {
            return Err(EnvelopeError::Format(format));
        }

        if format < PLACED_SEALS
            && let Some(fields) = command.as_object_mut()
            && let Some(seals) = fields.remove("SealAndOpen")
        {
            fields.insert("SealAndOpenSingle".to_owned(), seals);
        }
        serde_json::from_value(command).map_err(|error| EnvelopeError::Command(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_form_is_pinned() {
        let envelope = Envelope::new(Command::AllocateProducerIds { count: 5 });
        let text = serde_json::to_string(&envelope).expect("encode");
        assert_eq!(
            text,
            r#"{"format":3,"command":{"AllocateProducerIds":{"count":5}}}"#
        );
        let earlier = text.replace("\"format\":3", "\"format\":1");
        let reordered = r#"{"command":{"AllocateProducerIds":{"count":5}},"format":3}"#.to_owned();
        for text in [text, earlier, reordered] {
            assert_eq!(
                serde_json::from_str::<Envelope>(&text).expect("decode"),
                envelope
            );
        }
    }

    #[test]
    fn a_command_has_the_format_of_its_feature_level() {
        let level = crate::FeatureLevel::V2;
        let envelope = Envelope::new(Command::SetFeatureLevel { level, at_ms: None });
        assert_eq!(
            serde_json::to_string(&envelope).expect("encode"),
            r#"{"format":4,"command":{"SetFeatureLevel":{"level":2}}}"#
        );
    }

    #[test]
    fn a_new_command_opens_a_new_feature_level() {
        const RELEASED_COMMANDS: usize = 71;
        // The error lists every variant.
        let error = serde_json::from_str::<Command>(r#""Unheard""#).expect_err("no such command");
        let commands = error.to_string().split("`, `").count();
        assert!(
            commands == RELEASED_COMMANDS || crate::FeatureLevel::LATEST > crate::FeatureLevel::V8,
            "level 8 is released, and its nodes cannot read a new command: {error}"
        );
    }

    #[test]
    fn seal_of_one_replica_keeps_its_meaning() {
        let text = r#"{"format":2,"command":{"SealAndOpen":{"seals":[]}}}"#;
        let read: Envelope = serde_json::from_str(text).expect("decode");
        assert_eq!(read.command, Command::SealAndOpenSingle { seals: vec![] });
        let text = text.replace("\"format\":2", "\"format\":3");
        let read: Envelope = serde_json::from_str(&text).expect("decode");
        assert_eq!(read.command, Command::SealAndOpen { seals: vec![] });
        let text = r#"{"format":2,"command":{"RegisterBroker":{"broker":1,
            "directory_id":"00000000-0000-0000-0000-000000000007","expected":null,
            "listeners":{}}}}"#;
        let read: Envelope = serde_json::from_str(text).expect("decode");
        let text = serde_json::to_string(&read).expect("encode");
        assert!(
            text.ends_with(
                r#""peer":null,"roles":{"controller":true,"broker":true},"intact":null,"directory_life":null,"request":"00000000-0000-0000-0000-000000000000"}}}"#
            ),
            "{text}"
        );
    }

    #[test]
    fn other_formats_commands_and_fields_are_refused() {
        for text in [
            r#"{"format":99,"command":"Barrier"}"#,
            r#"{"format":0,"command":"Barrier"}"#,
            r#"{"format":1,"command":"Unheard"}"#,
            r#"{"format":1,"command":{"AllocateProducerIds":{"count":5,"more":1}}}"#,
            r#"{"format":1,"command":"Barrier","more":1}"#,
            r#"{"format":3,"command":"Unheard"}"#,
            r#"{"format":3,"command":{"AllocateProducerIds":{"count":5,"more":1}}}"#,
            r#"{"format":3,"command":"Barrier","format":99}"#,
            r#"{"format":3,"command":"Barrier","command":"Barrier"}"#,
            r#"{"command":"Barrier","format":99}"#,
            r#"{"command":"Barrier"}"#,
            r#"{"format":3}"#,
        ] {
            assert!(serde_json::from_str::<Envelope>(text).is_err(), "{text}");
        }
        let error = serde_json::from_str::<Envelope>(r#"{"format":99,"command":{"X":1}}"#)
            .expect_err("format 99");
        assert!(error.to_string().contains("format 99"), "{error}");
    }
}
