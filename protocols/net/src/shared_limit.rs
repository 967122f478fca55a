//! Lets listeners exceed their own connection limits by a number that they share.
//!
//! A limit that follows the node's memory holds for all listeners together. But one full listener
//! must not lock out the clients of another, so each listener also keeps a part of its own.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

/// The connections that listeners may have in total beyond their own limits. Cheap to clone.
#[derive(Debug, Clone)]
pub struct SharedLimit {
    max: usize,
    members: Arc<Mutex<Vec<Member>>>,
}

/// One listener's access to a [`SharedLimit`].
#[derive(Debug)]
pub(crate) struct Membership {
    limit: SharedLimit,
    index: usize,
}

#[derive(Debug)]
struct Member {
    connections: TaskTracker,
    own_max: usize,
}

// === impl SharedLimit ===

impl SharedLimit {
    /// Creates a limit of `max` connections.
    pub fn new(max: usize) -> Self {
        Self {
            max,
            members: Arc::default(),
        }
    }

    /// Adds a listener, whose `connections` count once there are more than `own_max`.
    pub(crate) fn join(&self, connections: &TaskTracker, own_max: usize) -> Membership {
        let mut members = self.members.lock();
        members.push(Member {
            connections: connections.clone(),
            own_max,
        });

        Membership {
            limit: self.clone(),
            index: members.len() - 1,
        }
    }
}

// === impl Membership ===

impl Membership {
    /// Returns the number of shared connections that the other listeners leave to this one.
    pub(crate) fn available(&self) -> usize {
        let members = self.limit.members.lock();
        let taken: usize = members
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != self.index)
            .map(|(_, other)| other.connections.len().saturating_sub(other.own_max))
            .sum();

        self.limit.max.saturating_sub(taken)
    }
}
