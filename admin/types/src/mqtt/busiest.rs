//! The rankings of devices and MQTT topics by rate.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::common::{Error, Unreachable};

/// The maximum number of items in a [`Ranking`].
const RANKED_MAX: usize = 500;

/// The devices or MQTT topics with the highest rates, the highest first.
#[derive(Debug, Serialize, Deserialize)]
pub struct Ranking<T> {
    pub items: Vec<T>,
    /// The time over which the rates were measured.
    pub window_ms: u64,
    /// False if a part of the traffic was not examined. Items may then be missing, and the rates of
    /// topics are lower bounds.
    pub complete: bool,
    pub unreachable: Vec<Unreachable>,
}

/// The traffic of one MQTT connection. `in` is what the device publishes. A rate is `None` if the
/// window had fewer than two messages in that direction.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeviceRate {
    pub client_id: String,
    pub node: i32,
    pub address: SocketAddr,
    pub messages_in_per_second: Option<f64>,
    /// The rate of payload bytes.
    pub bytes_in_per_second: Option<f64>,
    pub messages_out_per_second: Option<f64>,
    /// The number of publishes since the connection began.
    pub messages_in: u64,
}

/// The rate at which messages of one MQTT topic are stored.
#[derive(Debug, Serialize, Deserialize)]
pub struct MqttTopicRate {
    pub topic: String,
    pub messages_per_second: f64,
}

/// Checks the requested length of a [`Ranking`].
///
/// # Errors
/// [`Error::Invalid`] if the length is out of range.
pub fn check_ranking_limit(limit: usize) -> Result<(), Error> {
    if (1..=RANKED_MAX).contains(&limit) {
        return Ok(());
    }
    let text = format!("the limit must be from 1 to {RANKED_MAX}");
    Err(Error::Invalid(text))
}
