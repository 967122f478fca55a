//! The remote topics that one direction of a link leaves out for a minute, because they are denied,
//! missing or blocked. Without `--on-reject`, the other topics go on meanwhile.
//!
//! The inbound records of such a topic wait at the remote, and the outbound ones are set aside.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    cluster::{Cluster, Missing},
    remote_names,
};
use crate::{failure::Failure, running::Running, spec::OnReject};

const REST: Duration = Duration::from_secs(60);

pub(super) struct RestingTopics<'a> {
    link: &'a Running,
    /// The remote names of all topics of the direction.
    pub(super) all: BTreeSet<String>,
    failures: BTreeMap<String, Failure>,
    until: Duration,
}

/// The failure that ends a session, so that the next one tries all topics.
pub(super) fn rest_is_over() -> Failure {
    Failure::retry("the link tries its blocked topics again")
}

impl<'a> RestingTopics<'a> {
    /// Begins with none of the direction's `topics` resting.
    pub(super) fn new(link: &'a Running, topics: &[String]) -> Self {
        Self {
            link,
            all: remote_names(&link.remote.spec, topics),
            failures: BTreeMap::new(),
            until: Duration::ZERO,
        }
    }

    /// Lets the topic of a `failure` rest. Returns false if the failure must end the direction instead,
    /// because it is not confined to a topic, or no other topic is left.
    pub(super) fn admit(&mut self, failure: &Failure) -> bool {
        let Some(name) = &failure.remote_topic else {
            return false;
        };
        if !failure.is_blocked
            || self.link.on_reject() != OnReject::Continue
            || self.failures.len() + 1 >= self.all.len()
        {
            return false;
        }

        if self.failures.is_empty() {
            self.until = self.link.remote.env.now() + REST;
        }
        self.failures
            .insert(name.clone(), failure.clone())
            .is_none()
    }

    /// Opens a session for the topics that do not rest.
    pub(super) async fn open(&mut self, known: &mut Vec<String>) -> Result<Cluster, Failure> {
        if self.time_left() == Some(Duration::ZERO) {
            self.failures.clear();
            self.link.set_aside.retry_held();
        }

        loop {
            let mut names = self.all.clone();
            names.retain(|name| !self.failures.contains_key(name));
            match Cluster::open(&self.link.remote, names, Missing::Create, known).await {
                Err(failure) if self.admit(&failure) => {}
                opened => return opened,
            }
        }
    }

    /// Returns the time until the topics are tried again, or `None` if none rests.
    pub(super) fn time_left(&self) -> Option<Duration> {
        if self.failures.is_empty() {
            return None;
        }
        Some(self.until.saturating_sub(self.link.remote.env.now()))
    }

    pub(super) fn failure_of(&self, name: &str) -> Option<&Failure> {
        self.failures.get(name)
    }

    pub(super) fn first_failure(&self) -> Option<Failure> {
        self.failures.values().next().cloned()
    }
}
