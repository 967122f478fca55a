//! `mainstem cluster health`.

use std::process::ExitCode;

use mainstem_admin_api::health::{Health, Verdict};
use mainstem_process::escape;

use crate::remote_command::{CommandError, client::Client, options::ConnectionOptions, output};

pub(super) fn run(options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?.waiting(2 * super::RESPONSE_WAIT_MAX);
    let health: Health = client.get("/api/v1/cluster/health")?;
    let (verdict, code) = match health.verdict {
        Verdict::Healthy => ("healthy", 0),
        Verdict::Degraded => ("degraded", 3),
        Verdict::Impaired => ("impaired", 4),
    };
    output::show(options, &health, |health| {
        let reasons = health.reasons.iter().chain(&health.notes);
        let reasons = reasons.map(|reason| format!("  {}", escape::line(reason)));
        std::iter::once(verdict.to_owned()).chain(reasons).collect()
    })?;
    Ok(ExitCode::from(code))
}
