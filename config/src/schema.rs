//! Keys of the schema registry.

use std::path::PathBuf;

use crate::{
    security::is_service_url,
    table::section,
    value::{Allowed, OPTIONAL_PATH},
};

section! {
    /// The settings of the schema registry.
    pub struct SchemaConfig, at schema, titled "Schema registry" {
        /// The Confluent-compatible schema registry from which `mainstem schema set` copies
        /// schemas, and by which the tools decode framed records. Empty: none.
        "schema.registry.url" => registry_url: Option<String> = None, String,
            Allowed::Matching(is_service_url, "an http: or https: URL, or empty");
        /// The file with the registry's login, as `USER:PASSWORD`. Empty: no login.
        "schema.registry.login.file" => registry_login_file: Option<PathBuf> = None, String,
            OPTIONAL_PATH;
        /// The PEM file of the CAs that vouch for the registry. Empty: the system's.
        "schema.registry.ca.file" => registry_ca_file: Option<PathBuf> = None, String,
            OPTIONAL_PATH;
    }
    also {}
}
