//! The verdict on the cluster.

use serde::{Deserialize, Serialize};

use crate::attention::Attention;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Healthy,
    /// There is a fault, but the cluster can take writes to every partition.
    Degraded,
    /// Some requests of clients fail.
    Impaired,
}

/// The body of `GET /cluster/health`.
#[derive(Serialize, Deserialize)]
pub struct Health {
    pub verdict: Verdict,
    /// The reasons for the verdict, serious ones first.
    pub reasons: Vec<String>,
    /// Recent events that an operator should know of, but that do not affect the verdict.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The reasons and the notes again, each with what it concerns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attention: Vec<Attention>,
}
