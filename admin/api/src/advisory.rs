//! Advisories: the health findings that must never stall a rolling change.
//!
//! A rolling change often causes such a finding, or is its cure. So **every new kind of finding is
//! an advisory**. Add a node's own finding to [`of_node`], and pass a finding about several nodes
//! through `Attention::into_advisory`. The rest follows:
//!
//! - `/readyz` and `cluster wait` never see an advisory.
//! - `/status` has advisories under a key of their own, because older nodes count each line of
//!   `degraded` as a fault.
//! - `cluster health --nodes` drops each finding that is marked `advisory`, whatever its kind.
//! - Below feature level 6, an advisory is only a note.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Started, advertised, attention::Severity};

/// A node's own advisory, as `/status` shows it.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Advisory {
    /// `Degraded` or `Note`.
    pub(super) severity: Severity,
    pub(super) text: String,
}

/// Lists a node's own advisories. Listeners that share a file have one advisory for that file.
pub(super) fn of_node(node: &Started) -> BTreeSet<Advisory> {
    let mut found = BTreeSet::new();
    for tls in &node.tls {
        found.extend(tls.keystore_faults().into_iter().map(|text| Advisory {
            severity: Severity::Degraded,
            text,
        }));
        found.extend(tls.rejected_files().iter().map(|error| Advisory {
            severity: Severity::Degraded,
            text: format!("failed to reload {error}"),
        }));
        found.extend(tls.unknown_crl_issuers().iter().map(|issuer| Advisory {
            severity: Severity::Note,
            text: format!(
                "the CRL of '{issuer}' applies unverified, because no CA of the truststore has that name"
            ),
        }));
    }
    if let Some(files) = &node.device_files
        && files.is_turning_away(node.core.env.now())
    {
        found.insert(Advisory {
            severity: Severity::Degraded,
            text: "devices are turned away at the limit of open files; raise it (ulimit -Hn)"
                .to_owned(),
        });
    }

    found.extend(advertised::problems(node).into_iter().map(|text| Advisory {
        severity: Severity::Degraded,
        text,
    }));

    if let Some(text) = node.config.file_secrets.describe_exposed() {
        found.insert(Advisory {
            severity: Severity::Note,
            text,
        });
    }
    for key in node.config.empty_proxy_lists() {
        found.insert(Advisory {
            severity: Severity::Note,
            text: format!(
                "{key} is empty, so any client that reaches the listener can claim any address; list the proxies"
            ),
        });
    }

    let held = node.core.maintenance.describe_held_topics();
    found.extend(held.into_iter().map(|text| Advisory {
        severity: Severity::Degraded,
        text,
    }));
    found
}
