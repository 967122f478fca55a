//! `mainstem cert revoke` rejects the certificates of a name, and `cert issue` records a later one.

use std::process::ExitCode;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Args;
use hyper::StatusCode;
use mainstem_admin_types::certificates::{
    CertificateRecorded, CertificatesRevoked, RecordCertificate, RevokeCertificates,
};
use mainstem_process::escape;

use crate::remote_command::{
    CommandError, client::Client, hints, options::ConnectionOptions, output, spelling,
};

#[derive(Debug, Args)]
pub(crate) struct RevokeArguments {
    /// The certificates' user (without `User:`), or their common name.
    name: String,
}

pub(super) fn run(
    options: &ConnectionOptions,
    arguments: &RevokeArguments,
) -> Result<ExitCode, CommandError> {
    let name = arguments.name.clone();
    spelling::check_user(&name)?;
    let client = Client::new(options)?;
    let revoked: CertificatesRevoked =
        client.post("/api/v1/certificates/revoke", &RevokeCertificates { name })?;
    for warning in &revoked.warnings {
        output::warn(warning);
    }
    hints::warn_of_unknown_user(&client, &format!("User:{}", revoked.name));
    output::show(options, &revoked, |revoked| {
        let name = escape::value(&revoked.name);
        vec![format!("revoked the certificates of {name}")]
    })
}

/// Makes the cluster accept the new certificate `der`. Returns whether its name is revoked, so that
/// the certificate had to be recorded.
pub(super) fn record(client: &Client, der: &[u8]) -> Result<bool, CommandError> {
    let certificate = STANDARD.encode(der);
    match client.post(
        "/api/v1/certificates/record",
        &RecordCertificate { certificate },
    ) {
        Ok(CertificateRecorded { recorded, warnings }) => {
            for warning in &warnings {
                output::warn(warning);
            }
            Ok(recorded)
        }
        // A node without security rejects no name.
        Err(error) if error.status() == Some(StatusCode::CONFLICT) => Ok(false),
        Err(error) => Err(error),
    }
}
