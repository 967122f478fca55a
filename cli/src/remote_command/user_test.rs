//! `mainstem user test`.

use std::process::ExitCode;

use clap::Args;
use mainstem_admin_types::{
    mqtt::ShownRights,
    user_test::{TestResult, TestUser, UserTested},
};
use mainstem_broker::security::rfc3339;
use mainstem_process::escape;

use super::{CommandError, acl::DENIED, client::Client, input, options::ConnectionOptions, output};

#[derive(Debug, Args)]
pub(crate) struct TestArguments {
    /// The user's name, without `User:`.
    name: String,
    /// The client id to send; by default the user's name.
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// Try a login by Kafka's SASL PLAIN instead of one by MQTT.
    #[arg(long)]
    kafka: bool,
}

/// Formats the rights of a login, one per line, in the order of evaluation.
pub(super) fn rights_lines(rights: &ShownRights) -> Vec<String> {
    let mut lines = Vec::new();
    if !rights.roles.is_empty() {
        lines.push(format!("roles: {}", output::list(&rights.roles)));
    }
    if rights.is_superuser {
        lines.push("allow every MQTT topic that no ACL denies".to_owned());
    }
    for rule in &rights.acl {
        let mut line = format!("{} {} {}", rule.permission, rule.action, rule.topic);
        if rule.qos.len() < 3 {
            line += &format!(", at QoS {:?}", rule.qos);
        }
        if let Some(retain) = rule.retain {
            line += &format!(", if retain is {retain}");
        }
        lines.push(escape::line(&line));
    }
    if rights.denies_rest {
        lines.push("deny every other MQTT topic".to_owned());
    }
    lines
}

// === impl TestArguments ===

impl TestArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::for_secrets(options)?;
        let body = TestUser {
            name: self.name.clone(),
            password: input::password_stdin()?,
            client_id: self.client_id.clone(),
            kafka: self.kafka,
        };
        let tested: UserTested = client.post("/api/v1/users/test", &body)?;

        let (verdict, code) = match tested.result {
            TestResult::Allowed => ("allowed", ExitCode::SUCCESS),
            TestResult::Denied => ("denied", ExitCode::from(DENIED)),
            TestResult::Unavailable => ("unavailable", ExitCode::FAILURE),
        };
        output::show(options, &tested, |tested| {
            let checker = if tested.by_service {
                "the node asked the login service"
            } else {
                "checked by the node itself"
            };
            let reason = tested
                .reason
                .as_deref()
                .map(escape::line)
                .map(|text| format!(": {text}"))
                .unwrap_or_default();
            let mut lines = vec![format!("{verdict} ({checker}){reason}")];
            let end = tested.expires_at_ms.map(rfc3339);
            lines.extend(end.map(|end| format!("expires: {end}")));
            lines.extend(tested.rights.iter().flat_map(rights_lines));
            lines
        })?;
        Ok(code)
    }
}
