//! Adds the versions of a topic's schema to the registry.

use mainstem_broker_core::query::common::Error;
use mainstem_broker_mqtt::schemas::source_of;
use mainstem_http_client::RegistryError;
use mainstem_metadata::schemas::TopicSchema;
use mainstem_payload::Format;

use crate::Operator;

pub(super) fn registry_error(error: &RegistryError) -> Error {
    match error {
        RegistryError::Http(_) | RegistryError::Status { status: 500.., .. } => {
            Error::Unavailable(error.to_string())
        }
        _ => Error::Invalid(error.to_string()),
    }
}

impl Operator {
    /// Registers the newest version as `TOPIC-value`, after the older ones that apply and lack an id.
    pub(super) async fn register(
        &self,
        topic: &str,
        schema: &mut TopicSchema,
    ) -> Result<(), Error> {
        let registry = self.registry()?;
        let subject = format!("{topic}-value");
        for index in (0..schema.applying()).rev() {
            let version = &mut schema.versions[index];
            if index > 0 && version.id.is_some() {
                continue;
            }
            // An imported file becomes a subject, which must not be that of another topic.
            if version
                .files
                .iter()
                .any(|file| Format::of_file(&file.name).is_none())
            {
                return Err(Error::Invalid(
                    "a registered file's name must end in .proto, .avsc or .json".to_owned(),
                ));
            }
            let source = source_of(schema.format, version);
            let id = registry.register(&subject, &source).await;
            version.id = Some(id.map_err(|error| registry_error(&error))?);
            version.subject = Some(subject.clone());
        }
        Ok(())
    }
}
