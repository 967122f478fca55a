//! Reports the partitions that this broker stores, and the broker's free disk space.

use std::collections::BTreeMap;

use mainstem_env::Space;
use mainstem_record::PartitionId;

use super::ClusterAdmin;

/// The data directory of this broker.
#[derive(Debug, Clone)]
pub struct LogDir {
    /// The directory's absolute path.
    pub path: String,
    /// The space of the directory's file system. `None` if the space cannot be read.
    pub space: Option<Space>,
    /// The size in bytes of the local segments of each partition with a replica on this broker.
    pub partitions: BTreeMap<PartitionId, u64>,
}

// === impl ClusterAdmin ===

impl ClusterAdmin {
    /// Describes the data directory (`DescribeLogDirs`).
    pub async fn log_dir(&self) -> LogDir {
        let fs = self.node.env.fs.clone();
        let dir = self.node.config.data_dir.clone();
        let path = std::path::absolute(&dir).unwrap_or_else(|_| dir.clone());
        let space = self
            .node
            .env
            .blocking("disk space", move || fs.space(&dir))
            .await
            .and_then(Result::ok);

        let partitions = self
            .node
            .replication
            .all_held()
            .into_iter()
            .map(|partition| {
                let held_bytes = partition
                    .segments()
                    .into_iter()
                    .filter(|segment| segment.held)
                    .map(|segment| segment.bytes)
                    .sum();
                (partition.id(), held_bytes)
            });

        LogDir {
            path: path.display().to_string(),
            space,
            partitions: partitions.collect(),
        }
    }
}
