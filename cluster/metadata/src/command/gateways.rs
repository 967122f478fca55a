//! What a gateway registers with.

use std::collections::BTreeMap;

use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::image::Endpoint;

/// One gateway process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewGateway {
    /// Its node id.
    pub id: BrokerId,
    /// Identifies the process: a gateway stores no identity, and draws one at each start.
    pub directory_id: Uuid,
    /// Where Kafka clients reach it, by listener name.
    pub listeners: BTreeMap<String, Endpoint>,
    /// Where other nodes reach it, as `host:port`.
    pub peer: Option<String>,
}
