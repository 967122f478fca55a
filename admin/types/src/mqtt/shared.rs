//! The report on a shared subscription.

use serde::{Deserialize, Serialize};

use super::MessageCount;
use crate::lag_time::LagTime;

/// A shared subscription with its backlog. The node and the members are `None` if the group's
/// coordinator has not answered.
#[derive(Debug, Serialize, Deserialize)]
pub struct SharedSubscription {
    /// The filter as members subscribe to it: `$share/GROUP/FILTER`.
    pub filter: String,
    /// The id of the node that coordinates the group.
    pub node: Option<i32>,
    pub online_members: Option<usize>,
    pub offline_members: Option<usize>,
    /// The messages that are unsent or unacknowledged.
    pub waiting: MessageCount,
    /// The number of offsets that were deleted before the group had finished them. Not every offset
    /// need have held a matching message. Unless it is 0, the lag time has no trend.
    #[serde(default)]
    pub lost: i64,
    pub lag_time: LagTime,
}
