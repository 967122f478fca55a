//! The routes that list the certificates of all nodes and their clients, and that check a new
//! client certificate.

mod check;
mod nodes;
mod revoked;

use std::cmp::Reverse;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mainstem_admin_types::common::{PAGE_ITEMS_DEFAULT, Unreachable};
use mainstem_net::{CertificateSummary, RejectedCertificate};
use serde::{Deserialize, Serialize};

pub use self::nodes::serve;
pub(crate) use self::{check::check, nodes::of_cluster, revoked::revoked};
use crate::{
    Started,
    call::Call,
    query::parsed,
    reply::{Rejection, Reply, as_json},
};

/// The largest `limit` of a listing.
const LIMIT_MAX: usize = 10_000;

/// The body of `GET /certificates`.
#[derive(Default, Serialize, Deserialize)]
pub struct Certificates {
    /// The certificates that the nodes serve, in the order of their expiry.
    pub nodes: Vec<AtNode<Served>>,
    /// The certificates of connected clients, in the order of their expiry.
    pub clients: Vec<AtNode<CertificateSummary>>,
    /// The client certificates that handshakes have rejected, newest first.
    pub rejected: Vec<AtNode<RejectedCertificate>>,
    /// Whether the limit has cut `clients` or `rejected` short.
    pub truncated: bool,
    pub unreachable: Vec<Unreachable>,
}

/// An item of a listing, with the node that has reported the item.
#[derive(Serialize, Deserialize)]
pub struct AtNode<T> {
    pub node: i32,
    #[serde(flatten)]
    pub item: T,
}

/// A certificate of the chain that a node serves.
#[derive(Serialize, Deserialize)]
pub struct Served {
    #[serde(flatten)]
    pub summary: CertificateSummary,
    /// The certificate's DER in base64. `None` unless the certificate is the node's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub der: Option<String>,
}

/// The client certificates that a listing has.
#[derive(Serialize, Deserialize)]
pub(crate) struct Selection {
    /// `None` selects all names.
    name: Option<String>,
    /// The maximum number of connected certificates, and also of rejected ones.
    limit: usize,
}

/// The parameters of `/certificates`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ListQuery {
    name: Option<String>,
    limit: Option<String>,
}

pub(crate) async fn list(call: Call) -> Reply {
    let ListQuery { name, limit } = call.query()?;
    let limit = parsed("limit", limit)?.unwrap_or(PAGE_ITEMS_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(Rejection::Invalid(format!(
            "the limit must be from 1 to {LIMIT_MAX}"
        )));
    }
    let selection = Selection { name, limit };
    Ok(as_json(&of_cluster(call.admin().node()?, &selection).await))
}

impl Default for Selection {
    fn default() -> Self {
        Self {
            name: None,
            limit: PAGE_ITEMS_DEFAULT,
        }
    }
}

// === impl Certificates ===

impl Certificates {
    fn of_node(here: &Started, selection: &Selection) -> Self {
        let node = here.config.node_id;
        let name = selection.name.as_deref();
        let mut found = Self::default();
        for tls in &here.tls {
            for (at, der) in tls.chain().iter().enumerate() {
                // Listeners with different providers may share a keystore.
                if let Some(summary) = CertificateSummary::of(der)
                    && found
                        .nodes
                        .iter()
                        .all(|known| known.item.summary != summary)
                {
                    let der = (at == 0).then(|| STANDARD.encode(der));
                    let item = Served { summary, der };
                    found.nodes.push(AtNode { node, item });
                }
            }

            // One more certificate shows whether the limit cuts the list short.
            let clients = tls.client_certificates(name, selection.limit.saturating_add(1));
            found
                .clients
                .extend(clients.into_iter().map(|item| AtNode { node, item }));

            let mut rejected = tls.rejected_certificates();
            rejected.retain(|report| name.is_none_or(|name| name == report.unverified.name));
            found
                .rejected
                .extend(rejected.into_iter().map(|item| AtNode { node, item }));
        }

        found.sort_and_truncate(selection.limit);
        found
    }

    fn merge(&mut self, other: Self, limit: usize) {
        self.nodes.extend(other.nodes);
        self.clients.extend(other.clients);
        self.rejected.extend(other.rejected);
        self.truncated |= other.truncated;
        self.sort_and_truncate(limit);
    }

    fn sort_and_truncate(&mut self, limit: usize) {
        self.nodes
            .sort_by_key(|served| (served.item.summary.not_after_ms, served.node));
        self.clients.sort_by(|one, other| one.item.cmp(&other.item));
        self.rejected
            .sort_by_key(|report| Reverse(report.item.time_ms));
        self.truncated |= self.clients.len().max(self.rejected.len()) > limit;
        self.clients.truncate(limit);
        self.rejected.truncate(limit);
    }
}
