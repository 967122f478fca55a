//! Operating the cluster: drains, reassignments, leader elections, the state of the metadata quorum, and disk usage.

pub(crate) mod brokers;
pub(crate) mod decommission;
pub mod election;
pub(crate) mod log_dir;
pub(crate) mod quorum;
pub(crate) mod reassign;
pub(crate) mod rpc;
mod unclean;

use mainstem_metadata::{FeatureLevel, Image};

use crate::{ErrorCode, TopicError};

/// Rejects the operation `what` below feature level 2, because nodes of the first release do not
/// serve [`rpc`].
fn check_upgraded(image: &Image, what: &str) -> Result<(), TopicError> {
    if image.feature_level >= FeatureLevel::V2 {
        return Ok(());
    }
    let message = format!("{what} is not supported until all nodes of the cluster are upgraded");
    Err(TopicError::new(ErrorCode::InvalidRequest, message))
}
