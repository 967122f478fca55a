//! The response that lists denied operations, failed logins and rejected certificates.

use mainstem_admin_types::{common::Unreachable, mqtt::AccessFailures, security::Denial};
use serde::{Deserialize, Serialize};

use crate::certificates::AtNode;

/// The body of `GET /denials`.
#[derive(Serialize, Deserialize)]
pub struct Denials {
    /// The denied operations, newest first.
    pub items: Vec<Denial>,
    #[serde(flatten)]
    pub failures: AccessFailures,
    /// The client certificates that handshakes have rejected, newest first.
    #[serde(default)]
    pub rejected_certificates: Vec<AtNode<mainstem_net::RejectedCertificate>>,
    pub unreachable: Vec<Unreachable>,
}
