//! `mainstem mqtt clients`, `sessions`, `subscriptions` and `kick`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mainstem_admin_api::mqtt::requests::{OfClient, SessionsQuery, SubscriptionsQuery};
use mainstem_broker::{
    mqtt_api as api,
    mqtt_api::{Ended, Session, Subscription},
};
use mainstem_process::escape;
use serde::{Serialize, de::DeserializeOwned};

use crate::remote_command::{
    CommandError,
    client::Client,
    listing::{self, PageArguments, optional, time},
    options::ConnectionOptions,
    output, spelling,
};

#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct Selection {
    /// Only those whose client id starts with this.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Only those of this user (without `User:`).
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only those with a connection (true), or without one (false).
    #[arg(long, value_name = "BOOL")]
    online: Option<bool>,
    #[command(flatten)]
    page: PageArguments,
}

#[derive(Debug, Args)]
pub(crate) struct SessionsArguments {
    #[command(subcommand)]
    action: Option<SessionAction>,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Debug, Subcommand)]
enum SessionAction {
    /// List the sessions, as without a subcommand.
    List(Selection),
    /// Show one session with its connection and its will.
    Show {
        /// The client id.
        client_id: String,
    },
    /// Delete a session with its subscriptions and its place in the log.
    ///
    /// Its client is kicked, and a will that waits is published. Fails if there is no such session.
    Delete {
        /// The client id.
        client_id: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SubscriptionsArguments {
    /// Only those of this client id.
    #[arg(long, value_name = "CLIENT_ID")]
    client: Option<String>,
    /// Only those whose filter matches this topic.
    #[arg(long)]
    topic: Option<String>,
    #[command(flatten)]
    page: PageArguments,
}

pub(super) fn clients(
    selection: &Selection,
    options: &ConnectionOptions,
) -> Result<ExitCode, CommandError> {
    selection.list(options, "/mqtt/clients", client_line)
}

pub(super) fn kick(client_id: &str, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    end(client_id, options, "/mqtt/clients/kick", "disconnected")
}

fn end(
    client_id: &str,
    options: &ConnectionOptions,
    path: &str,
    done: &str,
) -> Result<ExitCode, CommandError> {
    let client_id = client_id.to_owned();
    let ended: Ended = Client::new(options)?.post(path, &OfClient { client_id })?;
    output::show(options, &ended, |ended| {
        let client_id = escape::value(&ended.client_id);
        vec![format!("{done} {client_id} at node {}", ended.node)]
    })
}

fn client_line(client: &api::Client) -> String {
    format!(
        "client_id={} node={} address={} user={} protocol={} transport={} keep_alive={} \
         connected_at={} in_flight={} queued={}",
        escape::value(&client.client_id),
        client.node,
        client.address,
        optional(client.user.as_deref()),
        escape::value(&client.protocol),
        escape::value(&client.transport),
        client.keep_alive_seconds,
        time(Some(client.connected_at_ms)),
        client.in_flight,
        client.queued,
    )
}

fn session_line(session: &Session) -> String {
    let expiry = match session.expiry_seconds {
        u32::MAX => "never".to_owned(),
        seconds => seconds.to_string(),
    };
    format!(
        "client_id={} node={} user={} online={} expiry={expiry} offline_since={} expires_at={} \
         subscriptions={} in_flight={} awaiting_release={} will={}",
        escape::value(&session.client_id),
        session.node,
        optional(session.user.as_deref()),
        session.online,
        time(session.offline_since_ms),
        time(session.expires_at_ms),
        session.subscriptions,
        session.in_flight,
        session.awaiting_release,
        optional(session.will.as_ref().map(|will| will.topic.as_str())),
    )
}

pub(super) fn session_lines(session: &Session) -> Vec<String> {
    let mut lines = vec![format!("session {}", session_line(session))];
    let client = session.client.as_ref();
    lines.extend(client.map(|client| format!("client {}", client_line(client))));
    lines.extend(session.will.as_ref().map(|will| {
        format!(
            "will topic={} qos={} retain={} delay={} payload_bytes={}",
            escape::value(&will.topic),
            will.qos,
            will.retain,
            will.delay_seconds,
            will.payload_bytes
        )
    }));
    lines
}

fn subscription_line(subscription: &Subscription) -> String {
    let id = subscription.subscription_id.map(|id| id.to_string());
    format!(
        "client_id={} filter={} node={} online={} qos={} no_local={} retain_as_published={} \
         subscription_id={}",
        escape::value(&subscription.client_id),
        escape::value(&subscription.filter),
        subscription.node,
        subscription.online,
        subscription.qos,
        subscription.no_local,
        subscription.retain_as_published,
        optional(id.as_deref()),
    )
}

// === impl Selection ===

impl Selection {
    fn list<T: Serialize + DeserializeOwned>(
        &self,
        options: &ConnectionOptions,
        path: &str,
        line: fn(&T) -> String,
    ) -> Result<ExitCode, CommandError> {
        if let Some(user) = &self.user {
            spelling::check_user(user)?;
        }
        let client = Client::new(options)?;
        let fetch = |(limit, cursor)| {
            let query = SessionsQuery {
                prefix: self.prefix.clone(),
                user: self.user.clone(),
                online: self.online.map(|online| online.to_string()),
                limit,
                cursor,
            };
            client.look_up(path, &query)
        };
        self.page.list(options, fetch, line)
    }
}

// === impl SessionsArguments ===

impl SessionsArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let list = |selection: &Selection| selection.list(options, "/mqtt/sessions", session_line);
        let Some(action) = &self.action else {
            return list(&self.selection);
        };
        listing::check_unused(&self.selection)?;
        match action {
            SessionAction::List(selection) => list(selection),
            SessionAction::Show { client_id } => {
                let client_id = client_id.clone();
                let query = OfClient { client_id };
                let session = Client::new(options)?.look_up("/mqtt/sessions/show", &query)?;
                output::show(options, &session, session_lines)
            }
            SessionAction::Delete { client_id } => {
                let done = "deleted the session of";
                end(client_id, options, "/mqtt/sessions/delete", done)
            }
        }
    }
}

// === impl SubscriptionsArguments ===

impl SubscriptionsArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let fetch = |(limit, cursor)| {
            let query = SubscriptionsQuery {
                client_id: self.client.clone(),
                topic: self.topic.clone(),
                limit,
                cursor,
            };
            client.look_up("/mqtt/subscriptions", &query)
        };
        self.page.list(options, fetch, subscription_line)
    }
}
