//! The registration of a gateway.

use std::collections::BTreeMap;

use mainstem_record::BrokerId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::image::Endpoint;

/// One gateway process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewGateway {
    pub id: BrokerId,
    /// The id of the process. A gateway stores no identity, and draws a random one at each start.
    pub directory_id: Uuid,
    /// The endpoints for Kafka clients, by listener name.
    pub listeners: BTreeMap<String, Endpoint>,
    /// The address for other nodes, as `host:port`.
    pub peer: Option<String>,
}
