//! Adds the versions of a topic's schema to the registry.

use mainstem_admin_types::common::Error;
use mainstem_broker_mqtt::schemas::source_of;
use mainstem_http_client::RegistryError;
use mainstem_payload::Schema;

use super::plan::{Plan, too_many_ids};
use crate::Operator;

pub(super) fn registry_error(error: &RegistryError) -> Error {
    match error {
        RegistryError::Http(_) | RegistryError::Status { status: 500.., .. } => {
            Error::Unavailable(error.to_string())
        }
        _ => Error::Invalid(error.to_string()),
    }
}

/// Warns if the prefix cannot name the schema's message in a way that all clients understand.
pub(super) fn warn_of_indexes(schema: &Schema) -> Option<String> {
    if !schema.is_behind_map() {
        return None;
    }

    let message = schema.message()?;
    Some(format!(
        "{message} is nested behind a map, where Confluent's Java and Python clients number messages \
         differently, so consumers may read another message: declare the map after the message"
    ))
}

impl Operator {
    /// Registers the newest version as `TOPIC-value`, after the older ones that apply and lack an id.
    pub(super) async fn register(&self, topic: &str, plan: &mut Plan) -> Result<(), Error> {
        let Plan { schema, warnings } = plan;
        let registry = self.registry()?;
        let subject = format!("{topic}-value");
        for index in (0..schema.applying()).rev() {
            let version = &mut schema.versions[index];
            if index > 0 && version.id.is_some() {
                continue;
            }
            let source = source_of(schema.format, version);
            let id = registry.register(&subject, &source).await;
            let dropped = version.set_id(id.map_err(|error| registry_error(&error))?);
            warnings.extend(dropped.map(too_many_ids));
            version.subject = Some(subject.clone());
        }
        Ok(())
    }
}
