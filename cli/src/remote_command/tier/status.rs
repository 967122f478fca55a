//! `mainstem tier status`.

use std::process::ExitCode;

use mainstem_admin_types::tier::TierStatus;
use mainstem_process::escape;

use crate::remote_command::{CommandError, client::Client, options::ConnectionOptions, output};

pub(super) fn run(options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let partitions: Vec<TierStatus> = Client::new(options)?.get("/api/v1/tier/status")?;
    output::note_if_empty(options, &partitions, "no tiered topics");
    output::show_lines(options, &partitions, line)
}

fn line(status: &TierStatus) -> String {
    let TierStatus {
        topic,
        partition,
        log_start,
        local_start,
        tier_end,
        tier_bytes,
        pending_bytes,
        segments,
    } = status;
    format!(
        "topic={} partition={partition} log_start={log_start} local_start={local_start} \
         tier_end={tier_end} tier_bytes={tier_bytes} pending_bytes={pending_bytes} segments={segments}",
        escape::value(topic)
    )
}
