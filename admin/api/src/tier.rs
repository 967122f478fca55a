//! The routes under `/tier`.

use mainstem_admin_types::tier::StartRestore;
use mainstem_broker::{restore_status, start_restore, tier_status};

use super::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Rejection, Reply, as_json},
};

pub(super) fn status(call: &Call) -> Reply {
    let image = call.admin().node()?.core.image();
    let rights = call.rights()?;
    let mut partitions = tier_status(&image);
    partitions.retain(|partition| rights.may_describe_topic(&partition.topic));
    Ok(as_json(&partitions))
}

pub(super) async fn restore(mut call: Call) -> Reply {
    let StartRestore {
        topics,
        force,
        offset_gap,
    } = call.json(BODY_BYTES_MAX).await?;
    let node = call.admin().node()?;
    let security = node.security.clone();
    let status = start_restore(
        &node.core,
        security,
        &call.caller,
        topics,
        force,
        offset_gap,
    )?;
    Ok(as_json(&status))
}

pub(super) fn restoring(call: &Call) -> Reply {
    let status = restore_status(&call.admin().node()?.core);
    let none = || Rejection::NotFound("no restore has run since this node started".to_owned());
    let mut status = status.ok_or_else(none)?;

    let rights = call.rights()?;
    status
        .topics
        .retain(|outcome| rights.may_describe_topic(&outcome.topic));

    for warning in &mut status.warnings {
        rights.redact_text(warning, &status.marked_texts, "the restore has a warning");
    }
    if let Some(error) = &mut status.error {
        rights.redact_text(error, &status.marked_texts, "the restore has failed");
    }
    Ok(as_json(&status))
}
