//! The node's use of the schema registry.

use mainstem_broker_core::query::common::Error;
use mainstem_http_client::{Registry, RegistryOptions};

use super::Operator;

impl Operator {
    /// Returns a client of the registry that `schema.registry.url` names.
    ///
    /// # Errors
    /// [`Error::Invalid`] if that key is unset or unusable.
    pub fn registry(&self) -> Result<Registry, Error> {
        let config = &self.core().config.schema;
        let unset = || Error::Invalid("schema.registry.url is not set on this node".to_owned());
        let options = RegistryOptions {
            url: config.registry_url.clone().ok_or_else(unset)?,
            login_file: config.registry_login_file.clone(),
            ca_file: config.registry_ca_file.clone(),
        };
        Registry::new(&self.core().env, options).map_err(|error| Error::Invalid(error.to_string()))
    }
}
