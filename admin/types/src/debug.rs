//! The request and the response for a file of a debug bundle.

use serde::{Deserialize, Serialize};

/// The body of `POST /debug/file`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadFile {
    pub node: i32,
    pub file: File,
}

/// One of the files that every node has.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum File {
    Version,
    Config,
    Status,
    Cluster,
    Warnings,
    Metrics,
    Metadata,
}

/// The content of a file.
#[derive(Default, Serialize, Deserialize)]
pub struct Content {
    pub text: String,
    /// Whether the last lines are omitted.
    pub truncated: bool,
}

impl File {
    /// All files, with their names in the archive. The small files come first.
    pub const ALL: [(Self, &str); 7] = [
        (Self::Version, "version.json"),
        (Self::Config, "config.json"),
        (Self::Status, "status.json"),
        (Self::Cluster, "cluster.json"),
        (Self::Warnings, "warnings.jsonl"),
        (Self::Metrics, "metrics.txt"),
        (Self::Metadata, "metadata.jsonl"),
    ];
}
