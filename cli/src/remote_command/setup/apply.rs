//! Makes a plan that the node has checked, and carries the plan out.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_admin_types::security::RulesAdded;
use serde_json::{Value, json};

use super::{
    cluster::Cluster,
    file::SetupFile,
    plan::{Kind, Phase, Plan, Request},
    warnings,
};
use crate::remote_command::{CommandError, client::Client, input, output, progress::ProgressLines};

/// Posts `body` as a dry run. A rejection names `subject`.
fn try_out<T: serde::de::DeserializeOwned>(
    client: &Client,
    path: &str,
    mut body: Value,
    subject: &str,
) -> Result<T, CommandError> {
    body["dry_run"] = true.into();
    let tried = client.post(path, &body);
    tried.map_err(|error| CommandError::rejected(format!("{subject}: {error}")))
}

/// Compares the file with the cluster, and has the node check the requests that have a dry run.
pub(super) fn plan(
    client: &Client,
    file: &SetupFile,
    prune: &[Kind],
) -> Result<Plan, CommandError> {
    let cluster = Cluster::fetch(client)?;
    let mut schemas = BTreeMap::new();
    for (topic, schema) in &file.schemas {
        let subject = file.at(schema.line, format!("schema {topic}"));
        let outcome = try_out(client, "/api/v1/setup/schema", json!(schema.item), &subject)?;
        schemas.insert(topic, outcome);
    }
    let mut plan = Plan::new(file, &cluster, prune, &schemas)?;
    for request in plan.requests.iter().filter(|request| request.has_dry_run) {
        try_out::<Value>(client, request.path, request.body()?, &request.subject)?;
    }
    warn_of_denies(client, &mut plan)?;
    Ok(plan)
}

/// Asks the node what the new Denies close besides the MQTT topics that they name.
fn warn_of_denies(client: &Client, plan: &mut Plan) -> Result<(), CommandError> {
    let Some(request) = plan
        .requests
        .iter()
        .find(|request| request.phase == Phase::AddDenies)
    else {
        return Ok(());
    };

    match try_out(client, request.path, request.body()?, &request.subject) {
        Ok(added) => plan.warnings.extend(warnings::of_denies(&added)),
        Err(error) => plan.warnings.push(format!(
            "failed to check in advance which Kafka topics the new Denies close ({error})"
        )),
    }
    Ok(())
}

/// Puts the new users' passwords into their requests. This precedes the first change, so that a
/// missing file changes nothing.
pub(super) fn read_passwords(plan: &mut Plan) -> Result<(), CommandError> {
    for request in &mut plan.requests {
        if let Some(path) = &request.password_file {
            let password = input::password_file(path).and_then(|line| {
                let text = String::from_utf8(line);
                text.map_err(|_| CommandError::file(path, "the password is not UTF-8"))
            });
            let invalid = |error| CommandError::Usage(format!("{}: {error}", request.subject));
            let password = password.map_err(invalid)?;
            request.set_password(password)?;
        }
    }
    Ok(())
}

/// Sends a request of `plan`, and prints the warnings of its response that the plan lacks.
fn send(client: &Client, plan: &Plan, request: &Request) -> Result<(), CommandError> {
    if request.phase == Phase::AddDenies {
        let added: RulesAdded = client.post(request.path, &request.body()?)?;
        let shown = BTreeSet::from_iter(&plan.warnings);
        for text in warnings::of_denies(&added) {
            if !shown.contains(&text) {
                output::warn(&text);
            }
        }
        return Ok(());
    }

    let response: Value = client.post(request.path, &request.body()?)?;
    // The warnings about users and configs ignore the later steps, and the plan has covered them.
    if matches!(request.phase, Phase::Schemas | Phase::StartLinks) {
        let lists = ["warnings", "notes"].map(|key| response[key].as_array());
        for text in lists
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(Value::as_str)
        {
            output::warn(&format!("{}: {text}", request.subject));
        }
    }
    Ok(())
}

/// Returns the links of the requests whose path ends with `action`.
fn links_of(requests: &[Request], action: &str) -> BTreeSet<String> {
    requests
        .iter()
        .filter(|request| request.path.ends_with(action))
        .filter_map(|request| Some(request.body().ok()?["name"].as_str()?.to_owned()))
        .collect()
}

/// Sends the requests in their order, and stops at the first failure.
///
/// Each node applies the metadata in order, but users have a log of their own. So all nodes must
/// catch up wherever the requests pass from one log to the other, and after an earlier apply.
pub(super) fn carry_out(client: &Client, plan: &Plan) -> Result<(), CommandError> {
    let sync = || {
        client
            .post::<Value>("/api/v1/setup/sync", &json!({}))
            .map(drop)
    };
    let all = plan.requests.len();
    let stopped = |done: usize, error: String| {
        let (sent, rest) = plan.requests.split_at(done);
        for name in links_of(sent, "/pause").intersection(&links_of(rest, "/resume")) {
            output::warn(&format!(
                "the link {name} stays paused until an apply finishes, or until `mainstem link \
                 resume {name}`"
            ));
        }
        CommandError::rejected(format!(
            "{error}; at least {done} of {all} steps are done, and repeating the command does the rest"
        ))
    };

    let mut progress = ProgressLines::new();
    let mut was_of_users = None;
    for (done, request) in plan.requests.iter().enumerate() {
        let is_of_users = matches!(request.phase, Phase::PruneUsers | Phase::Users);
        if was_of_users.replace(is_of_users) != Some(is_of_users) {
            sync().map_err(|error| stopped(done, error.to_string()))?;
        }
        let sent = send(client, plan, request);
        sent.map_err(|error| stopped(done, format!("{}: {error}", request.subject)))?;
        progress.show(|| format!("{} of {all} steps are done", done + 1));
    }
    sync().map_err(|error| stopped(all, error.to_string()))
}
