//! `mainstem cert` issues, renews, revokes and lists TLS certificates.

mod authority;
mod files;
mod issue;
pub(super) mod list;
mod names;
mod renew;
mod revoke;

use std::process::ExitCode;

use clap::Subcommand;

use super::{Action, CommandError, options::ConnectionOptions};

#[derive(Debug, Subcommand)]
pub(crate) enum CertAction {
    /// Issue a certificate with which a device logs in as NAME.
    ///
    /// The CA of `mainstem init` signs it, so ca.pem and ca.key must be beside the configuration file.
    /// A node must be running, to check that the certificate can log in, and to record it if NAME
    /// is revoked.
    Issue(issue::IssueArguments),
    /// Renew a node's certificate, also after its expiry, or add names to it.
    ///
    /// The CA of `mainstem init` signs it, so ca.pem and ca.key must be beside the configuration file.
    /// The certificate keeps the key and the names, and the file keeps the owner and mode. A running
    /// node loads the file within seconds, and keeps its connections.
    ///
    /// In a cluster, use --out where ca.key is, and then --from on every node.
    Renew(renew::RenewArguments),
    /// Reject all certificates of a name, except those that `cert issue` creates afterwards.
    ///
    /// Every node closes their connections at once, and the name's delayed messages are cancelled. Its
    /// password and tokens still work.
    Revoke(revoke::RevokeArguments),
    /// List the certificates of the nodes and of connected clients, those that expire first on top.
    ///
    /// The client certificates that handshakes have recently rejected follow. Their names are unverified.
    List(list::ListArguments),
}

impl Action for CertAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::Issue(arguments) => arguments.run(options),
            Self::Renew(arguments) => arguments.run(options),
            Self::Revoke(arguments) => revoke::run(options, arguments),
            Self::List(arguments) => arguments.run(options),
        }
    }
}

impl From<rcgen::Error> for CommandError {
    fn from(error: rcgen::Error) -> Self {
        Self::rejected(format!("failed to create the certificate: {error}"))
    }
}
