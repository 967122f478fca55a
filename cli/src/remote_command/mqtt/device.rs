//! `mainstem mqtt device` shows one client's verdict, session, counters, backlog and rights.

use std::process::ExitCode;

use hyper::StatusCode;
use mainstem_admin_types::mqtt::{
    Backlog, Counters, DeviceState, Diagnosis,
    device::{Described, Rights},
};
use mainstem_process::escape;
use serde_json::json;

use super::{sessions::session_lines, shared};
use crate::remote_command::{
    CommandError, acl, cert,
    client::Client,
    listing::{self, number, optional, time},
    options::ConnectionOptions,
    output, user_test,
};

pub(super) fn show(client_id: &str, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    let query = json!({ "client_id": client_id, "missing": "true" });
    let described = client.look_up::<Described>("/api/v1/mqtt/device", &query);

    // A device whose certificate is rejected never gets to name its client id.
    let is_absent = match &described {
        Ok(described) => described.device.counters.is_none(),
        Err(error) => error.status() == Some(StatusCode::NOT_FOUND),
    };
    if is_absent {
        cert::list::warn_of_rejection(&client, client_id);
    }

    let described = described?;
    listing::warn_of(described.device.unreachable.clone(), &mut Vec::new());
    let verdict = described.diagnosis.verdict.as_ref();

    // Scripts test for a device by the exit code, which a stranger's failed login must not change.
    let is_unknown =
        described.device.session.is_none() && described.device.last_disconnect.is_none();
    if let Some(verdict) = verdict
        && is_unknown
        && (options.json || !output::has_tables())
    {
        output::warn(&verdict.text);
        return Err(CommandError::rejected(
            "no session or recent connection has this client id",
        ));
    }

    if output::has_tables() || options.json {
        return output::show(options, &described, |described| {
            let lead = verdict.map(|verdict| vec![escape::line(&verdict.text), String::new()]);
            [
                lead.unwrap_or_default(),
                diagnosis_lines(&described.diagnosis),
                lines(described),
            ]
            .concat()
        });
    }

    // Scripts depend on the lines that a pipe gets, so the verdict goes to standard error.
    if let Some(verdict) = verdict.filter(|verdict| DeviceState::TROUBLES.contains(&verdict.state))
    {
        output::warn(&verdict.text);
    }
    output::show(options, &described, lines)
}

fn diagnosis_lines(diagnosis: &Diagnosis) -> Vec<String> {
    let subscriptions = diagnosis.subscriptions.iter().map(|subscription| {
        format!(
            "subscriptions filter={} qos={} grant={} narrowed_to={}",
            escape::value(&subscription.filter),
            subscription.qos,
            subscription.grant.name(),
            output::list(&subscription.narrowed_to),
        )
    });
    let rejection = diagnosis.last_rejection.iter().map(|rejection| {
        format!(
            "last_rejection at={} reason={} user={} host={} node={}",
            time(Some(rejection.at_ms)),
            escape::value(&rejection.reason),
            optional(rejection.user.as_deref()),
            rejection.host,
            rejection.node,
        )
    });
    let disconnects = diagnosis.disconnects.iter().map(|end| {
        format!(
            "disconnects at={} reason={} host={} node={}",
            time(Some(end.at_ms)),
            escape::value(&end.reason),
            number(end.host),
            end.node,
        )
    });
    subscriptions.chain(rejection).chain(disconnects).collect()
}

fn counters(of: Counters) -> String {
    format!(
        "messages_in={} bytes_in={} messages_out={} bytes_out={}",
        of.messages_in, of.bytes_in, of.messages_out, of.bytes_out
    )
}

fn backlog_lines(backlog: &Backlog) -> Vec<String> {
    let mut lines = vec![format!(
        "backlog messages={} payload_bytes={} complete={}",
        backlog.messages, backlog.payload_bytes, backlog.complete
    )];
    lines.extend(backlog.oldest.iter().map(|message| {
        format!(
            "  topic={} qos={} published_at={} payload_bytes={} {}",
            escape::value(&message.topic),
            message.qos,
            time(Some(message.timestamp_ms)),
            message.payload_bytes,
            listing::binary("payload", &message.payload),
        )
    }));
    lines
}

fn rights_lines(rights: &Rights) -> Vec<String> {
    let mut lines = vec![format!(
        "rights principal={} super_user={} allow_without_acl={} roles={} acls={}",
        escape::value(&rights.principal),
        rights.super_user,
        rights.allow_without_acl,
        output::list(&rights.roles),
        rights.acl_count,
    )];
    lines.extend(
        rights
            .acls
            .iter()
            .map(|rule| format!("  {}", acl::line(rule))),
    );
    lines
}

fn lines(described: &Described) -> Vec<String> {
    let device = &described.device;
    let none = || vec!["session none".to_owned()];
    let mut lines = device.session.as_ref().map_or_else(none, session_lines);
    lines.extend(
        device
            .counters
            .map(|totals| format!("counters {}", counters(totals))),
    );
    lines.extend(device.window.map(|size| format!("window messages={size}")));
    if device.counters.is_some() || device.last_published_ms.is_some() {
        lines.push(format!(
            "last_publish at={}",
            time(device.last_published_ms)
        ));
    }
    lines.extend(device.last_disconnect.as_ref().map(|disconnect| {
        format!(
            "last_disconnect at={} node={} reason={} {}",
            time(Some(disconnect.at_ms)),
            disconnect.node,
            escape::value(&disconnect.reason),
            counters(disconnect.counters),
        )
    }));

    lines.extend(device.backlog.iter().flat_map(backlog_lines));
    for subscription in &device.shared {
        lines.push(format!("shared {}", shared::line(subscription)));
    }
    lines.extend(described.rights.iter().flat_map(rights_lines));
    let of_login = device.login_rights.iter().flat_map(user_test::rights_lines);
    lines.extend(of_login.map(|line| format!("login {line}")));
    lines
}
