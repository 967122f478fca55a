//! `mainstem acl denials` lists the recent denials, failed logins, rejected certificates and narrowed
//! subscriptions.

use std::process::ExitCode;

use mainstem_admin_api::denials::Denials;
use mainstem_admin_types::security::Denial;
use mainstem_process::escape;

use super::{
    CommandError, cert,
    client::Client,
    listing::{self, time},
    options::ConnectionOptions,
    output,
};

pub(super) fn list(client: &Client, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let denials: Denials = client.get("/api/v1/denials")?;
    listing::warn_of(denials.unreachable.clone(), &mut Vec::new());
    let lines = lines(&denials);
    output::note_if_empty(options, &lines, "nothing was denied");
    output::show(options, &denials, |_| lines)
}

fn lines(denials: &Denials) -> Vec<String> {
    let denied = denials
        .items
        .iter()
        .map(|denial| line("denied", "resource", "operation", denial));
    let logins = denials
        .failures
        .failed_logins
        .iter()
        .map(|login| line("failed_login", "reason", "method", login));
    let narrowed = denials
        .failures
        .narrowed_subscriptions
        .iter()
        .map(|subscription| line("narrowed", "resource", "operation", subscription));
    let certificates = denials
        .rejected_certificates
        .iter()
        .map(cert::list::rejected_line);

    denied
        .chain(logins)
        .chain(certificates)
        .chain(narrowed)
        .collect()
}

fn line(label: &str, resource_name: &str, operation_name: &str, denial: &Denial) -> String {
    format!(
        "{label} principal={} {resource_name}={} {operation_name}={} last_client_id={} count={} \
         at={} host={} protocol={} node={}",
        escape::value(&denial.principal),
        escape::value(&denial.resource),
        escape::value(&denial.operation),
        escape::value(&denial.client_id),
        denial.count,
        time(Some(denial.time_ms)),
        escape::value(&denial.host),
        escape::value(&denial.protocol),
        denial.node,
    )
}
