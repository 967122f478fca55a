//! Admin HTTP: health, metrics and status, the admin API and the web console. It is served before
//! anything else: a node may wait long for others, and must say so.
//!
//! ```text
//! connection ─► routes ─► browser ─► login ─► status, topics, records, groups, mqtt, users, …
//! (time, size)  (table)   (403)      (401, 403)
//! ```
//!
//! Every request passes [`dispatch::respond`], which checks the caller before it calls a handler or
//! reads a body. [`api`] holds the JSON bodies, which the command line shares. `openapi.yaml` describes
//! the routes, and a test compares it with them.

mod acls;
pub(crate) mod api;
pub(crate) mod backup;
mod bans;
mod body;
mod browser;
mod call;
mod changes;
pub(crate) mod cluster;
mod connection;
mod console;
pub(crate) mod debug;
mod dispatch;
mod groups;
pub(crate) mod health;
pub(crate) mod links;
mod login;
pub(crate) mod mqtt;
pub(crate) mod query;
mod quotas;
mod records;
mod reply;
mod routes;
mod status;
pub(crate) mod tier;
mod tokens;
mod topics;
pub(crate) mod user_test;
mod users;

use std::sync::{Arc, OnceLock};

use mainstem::Node;
use mainstem_broker::{
    Core, Operator,
    security::{Quotas, Security},
};
use mainstem_config::Config;
use mainstem_log::Log;
use mainstem_metadata::Metadata;
use mainstem_peers::Peers;
use parking_lot::Mutex;
use prometheus::Registry;

pub(crate) use self::connection::handler;
use self::{reply::Rejection, tokens::Tokens};
use crate::{banner::Addresses, process::ProcessMetrics};

/// What the routes look at.
pub(crate) struct Admin {
    registry: Registry,
    /// The step that the node's start has reached.
    step: Mutex<&'static str>,
    node: OnceLock<Started>,
    tokens: Tokens,
    bodies: body::Budgets,
}

/// A node that has started.
pub(crate) struct Started {
    config: Arc<Config>,
    addresses: Addresses,
    core: Arc<Core>,
    log: Log,
    metadata: Metadata,
    /// `None` on a node that is configured to be alone.
    peers: Option<Peers>,
    process: ProcessMetrics,
    security: Option<Security>,
    /// `None` on a node that is not a broker.
    quotas: Option<Quotas>,
    /// `None` on a node that is not a broker.
    broker: Option<mainstem_broker::Broker>,
    /// `None` on a node that is not a broker.
    operator: Option<Operator>,
    /// `None` on a node that is not a broker.
    links: Option<mainstem_links::Links>,
}

// === impl Admin ===

impl Admin {
    pub(crate) fn new(registry: Registry) -> Self {
        Self {
            registry,
            step: Mutex::new("opening listeners"),
            node: OnceLock::new(),
            tokens: Tokens::default(),
            bodies: body::Budgets::new(),
        }
    }

    /// Records the step of the start, for callers that ask why the node is not ready.
    pub(crate) fn starts(&self, step: &'static str) {
        *self.step.lock() = step;
    }

    /// From now on every route is served.
    pub(crate) fn started(&self, node: Started) {
        // A node starts once.
        let _ = self.node.set(node);
    }

    fn node(&self) -> Result<&Started, Rejection> {
        let starting = || Rejection::Starting(*self.step.lock());
        self.node.get().ok_or_else(starting)
    }
}

// === impl Started ===

impl Started {
    pub(crate) fn new(node: &Node, addresses: Addresses, process: ProcessMetrics) -> Self {
        Self {
            config: node.config.clone(),
            addresses,
            core: node.core.clone(),
            log: node.log.clone(),
            metadata: node.metadata.clone(),
            peers: node.peers().cloned(),
            process,
            security: node.security.clone(),
            quotas: node.broker.as_ref().map(|broker| broker.quotas().clone()),
            broker: node.broker.clone(),
            operator: node.operator.clone(),
            links: node.links.clone(),
        }
    }
}
