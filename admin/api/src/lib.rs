//! Admin HTTP: health, metrics and status, the admin API and the web console. The listener starts
//! before all other parts, because a node may wait long for other nodes and must be able to report
//! that.
//!
//! ```text
//! connection ─► routes ─► browser ─► login ─► status, topics, records, groups, mqtt, users, …
//! (time, size)  (table)   (403)      (401, 403)
//! ```
//!
//! Every request passes [`dispatch::respond`], which checks the caller before calling a handler or
//! reading a body. [`mainstem_admin_types`] holds the JSON bodies, which the command line shares.
//! `openapi.yaml` describes the routes, and a test compares that file with the route table.

mod acls;
mod advertised;
mod advisory;
pub mod all_fields;
pub mod backup;
mod bans;
mod body;
mod browser;
mod call;
mod certificate_users;
pub mod certificates;
mod changes;
mod cluster;
mod cluster_status;
pub mod comparison;
mod connection;
mod console;
pub mod debug;
pub mod denials;
mod dispatch;
mod findings;
mod groups;
mod health;
mod links;
mod login;
mod mqtt;
mod openmetrics;
mod parse_errors;
pub mod query;
mod quotas;
mod records;
mod reply;
mod revocations;
mod routes;
mod schemas;
mod setup;
pub mod slips;
mod status;
mod tier;
mod tokens;
mod topics;
pub mod user_import;
mod user_test;
mod users;
pub mod warnings;

use std::sync::{Arc, OnceLock};

use mainstem_admin_backup::BackupService;
use mainstem_admin_operator::Operator;
use mainstem_broker::{
    Core,
    security::{Quotas, Security},
};
use mainstem_config::Config;
use mainstem_log::Log;
use mainstem_metadata::Metadata;
use mainstem_net::{FileLimit, Tls};
use mainstem_peers::Peers;
use mainstem_process::{addresses::Addresses, metrics::ProcessMetrics};
use parking_lot::Mutex;
use prometheus::Registry;

use self::{reply::Rejection, tokens::Tokens};

pub use self::connection::handler;

/// The state behind the admin routes.
pub struct Admin {
    registry: Registry,
    /// The step that the node's start has reached.
    step: Mutex<&'static str>,
    node: OnceLock<Started>,
    tokens: Tokens,
    bodies: body::Budgets,
    mount_points: comparison::MountPoints,
}

/// The parts of a started node that the routes use.
pub struct Started {
    pub config: Arc<Config>,
    pub addresses: Addresses,
    pub core: Arc<Core>,
    pub log: Log,
    pub metadata: Metadata,
    /// `None` on a node that is configured to be alone.
    pub peers: Option<Peers>,
    pub process: ProcessMetrics,
    pub security: Option<Security>,
    /// `None` on a node that is not a broker.
    pub quotas: Option<Quotas>,
    /// `None` on a node that is not a broker.
    pub broker: Option<mainstem_broker::Broker>,
    /// `None` on a node that is not a broker.
    pub operator: Option<Operator>,
    /// `None` on a node that is not a broker.
    pub backups: Option<BackupService>,
    /// `None` on a node that is not a broker.
    pub links: Option<mainstem_links::Links>,
    /// The loaded TLS files of the listeners.
    pub tls: Vec<Tls>,
    /// The limit on the descriptors of MQTT clients. `None` if there is no such limit.
    pub device_files: Option<FileLimit>,
}

// === impl Admin ===

impl Admin {
    pub fn new(registry: Registry) -> Self {
        Self {
            registry,
            step: Mutex::new("opening listeners"),
            node: OnceLock::new(),
            tokens: Tokens::default(),
            bodies: body::Budgets::new(),
            mount_points: comparison::MountPoints::default(),
        }
    }

    /// Records the current startup step, for callers that ask why the node is not ready.
    pub fn starts(&self, step: &'static str) {
        *self.step.lock() = step;
    }

    /// Records that the node has started, which enables all routes.
    pub fn started(&self, node: Started) {
        for problem in advertised::problems(&node) {
            tracing::warn!(%problem, "clients cannot use an advertised address");
        }

        // A node starts once.
        let _ = self.node.set(node);
    }

    fn node(&self) -> Result<&Started, Rejection> {
        let starting = || Rejection::Starting(*self.step.lock());
        self.node.get().ok_or_else(starting)
    }
}
