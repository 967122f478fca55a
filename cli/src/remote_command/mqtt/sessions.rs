//! `mainstem mqtt clients`, `sessions`, `subscriptions` and `kick`.

use std::{process::ExitCode, time::Duration};

use clap::{Args, Subcommand};
use mainstem_admin_types::{
    common::Page,
    mqtt::{
        self as api, Ended, ListedDevice, Session, Subscription,
        device::Described,
        requests::{DevicesQuery, OfClient, SessionsQuery, SubscriptionsQuery},
    },
};
use mainstem_process::escape;

use crate::{
    remote_command::{
        CommandError,
        client::Client,
        confirm::{self, Confirmation},
        listing::{self, PageArguments, PagePosition, number, optional, time},
        options::ConnectionOptions,
        output, spelling,
    },
    units::readable_duration,
};

#[derive(Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct Selection {
    /// Only those whose client id starts with this.
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Only those whose client id contains this, in any case.
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Only those of this user (without `User:`).
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only those with a connection (true), or without one (false).
    #[arg(long, value_name = "BOOL")]
    online: Option<bool>,
    #[command(flatten)]
    page: PageArguments,
}

#[derive(Debug, Default, PartialEq, Eq, Args)]
struct SessionSelection {
    /// Only those for which messages wait. With `--online false`, the offline devices that have
    /// a backlog. A pipe and --json get the counts only with this flag or --address.
    #[arg(long)]
    waiting: bool,
    /// Only those at this IP address, which may have a port, or at the addresses that start with
    /// this, such as `10.0.3.`. An offline session keeps its IP address only if it has a user.
    #[arg(long)]
    address: Option<String>,
    #[command(flatten)]
    clients: Selection,
}

#[derive(Debug, Args)]
pub(crate) struct SessionsArguments {
    #[command(subcommand)]
    action: Option<SessionAction>,
    #[command(flatten)]
    selection: SessionSelection,
}

#[derive(Debug, Subcommand)]
enum SessionAction {
    /// List the sessions, as without a subcommand.
    List(SessionSelection),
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
        #[command(flatten)]
        confirmation: Confirmation,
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
    /// List each shared subscription once, with its members, waiting messages and lag time.
    #[arg(long, conflicts_with = "client")]
    shared: bool,
    #[command(flatten)]
    page: PageArguments,
}

pub(super) fn clients(
    selection: &Selection,
    options: &ConnectionOptions,
) -> Result<ExitCode, CommandError> {
    let client = selection.connect(options)?;
    let fetch = |position| client.look_up("/api/v1/mqtt/clients", &selection.query(position));
    selection.page.list(options, fetch, client_line)
}

pub(super) fn kick(client_id: &str, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    end(
        client_id,
        options,
        "/api/v1/mqtt/clients/kick",
        "disconnected",
    )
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

/// Describes what the deletion of a session loses.
fn deletion_loss(client_id: &str, options: &ConnectionOptions) -> Result<String, CommandError> {
    let query = OfClient {
        client_id: client_id.to_owned(),
    };
    let device = Client::new(options)?.look_up::<Described>("/api/v1/mqtt/device", &query);
    let contents = confirm::figures(device)?.and_then(|described| {
        let session = described.device.session?;
        let backlog = described.device.backlog?;
        let subscriptions = output::counted(session.subscriptions, "subscription");
        let bound = if backlog.complete { "" } else { "at least " };
        let waiting = backlog.messages + session.in_flight as u64;
        let messages = output::counted(waiting, "waiting message");
        Some(format!("{subscriptions} and {bound}{messages}"))
    });
    let contents = contents.unwrap_or_else(|| "its subscriptions and waiting messages".to_owned());
    let client_id = escape::value(client_id);
    Ok(format!(
        "This deletes the session of {client_id} with {contents}."
    ))
}

fn client_line(client: &api::Client) -> String {
    let mut line = format!(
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
    );
    if client.old_password {
        line += " old_password=true";
    }
    line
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

fn disconnect_reason(device: &ListedDevice) -> String {
    optional(
        device
            .last_disconnect
            .as_ref()
            .map(|disconnect| disconnect.reason.as_str()),
    )
}

/// Formats a session of `--waiting` for a pipe.
fn device_line(device: &ListedDevice) -> String {
    let waiting = device.waiting;
    format!(
        "{} waiting={} waiting_complete={} disconnect_reason={}",
        session_line(&device.session),
        number(waiting.map(|count| count.messages)),
        number(waiting.map(|count| count.complete)),
        disconnect_reason(device),
    )
}

/// Formats a listed session for a terminal, which omits the last columns if the table is too wide.
fn device_row(device: &ListedDevice) -> String {
    let session = &device.session;
    let waiting = device.waiting.map(|count| {
        let more = if count.complete { "" } else { "+" };
        format!("{}{more}", count.messages)
    });
    let expiry = match session.expiry_seconds {
        u32::MAX => "never".to_owned(),
        seconds => readable_duration(Duration::from_secs(seconds.into())),
    };
    let trouble = device.trouble.as_ref().map(|verdict| verdict.state.name());
    format!(
        "client_id={} online={} waiting={} trouble={} offline_since={} disconnect_reason={} \
         user={} node={} subscriptions={} in_flight={} expiry={expiry} expires_at={} \
         awaiting_release={} will={}",
        escape::value(&session.client_id),
        session.online,
        number(waiting),
        optional(trouble),
        time(session.offline_since_ms),
        disconnect_reason(device),
        optional(session.user.as_deref()),
        session.node,
        session.subscriptions,
        session.in_flight,
        time(session.expires_at_ms),
        session.awaiting_release,
        optional(session.will.as_ref().map(|will| will.topic.as_str())),
    )
}

pub(super) fn session_lines(session: &Session) -> Vec<String> {
    let mut lines = vec![format!("session {}", session_line(session))];
    if let Some(client) = &session.client {
        lines.push(format!("client {}", client_line(client)));
    }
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
    /// Checks the selection, and creates the client that lists it.
    fn connect(&self, options: &ConnectionOptions) -> Result<Client, CommandError> {
        if let Some(user) = &self.user {
            spelling::check_user(user)?;
        }
        Client::new(options)
    }

    fn query(&self, position: PagePosition) -> SessionsQuery {
        let (limit, cursor) = position;
        SessionsQuery {
            prefix: self.prefix.clone(),
            search: self.search.clone(),
            user: self.user.clone(),
            online: self.online.map(|online| online.to_string()),
            limit,
            cursor,
        }
    }
}

// === impl SessionSelection ===

impl SessionSelection {
    fn list(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = self.clients.connect(options)?;
        // A script gets the counts only if it asks, because counting reads the log.
        if !self.waiting && self.address.is_none() && (options.json || !output::has_tables()) {
            let fetch =
                |position| client.look_up("/api/v1/mqtt/sessions", &self.clients.query(position));
            return self.clients.page.list(options, fetch, session_line);
        }

        if self.address.is_some() {
            eprintln!(
                "mainstem: --address omits offline devices that are anonymous or have no session, \
                 and with a port it may omit any offline device; see `mainstem mqtt troubled`"
            );
        }
        if self.waiting && output::has_tables() {
            eprintln!(
                "mainstem: shared subscriptions are not counted; see `mainstem mqtt subscriptions --shared`"
            );
        }

        let fetch = |position| self.fetch(&client, position);
        let line = if output::has_tables() {
            device_row
        } else {
            device_line
        };
        self.clients.page.list(options, fetch, line)
    }

    fn fetch(
        &self,
        client: &Client,
        position: PagePosition,
    ) -> Result<Page<ListedDevice>, CommandError> {
        let sessions = self.clients.query(position);
        let devices = DevicesQuery {
            prefix: sessions.prefix,
            search: sessions.search,
            user: sessions.user,
            online: sessions.online,
            waiting: self.waiting.then(|| true.to_string()),
            limit: sessions.limit,
            cursor: sessions.cursor,
        };

        if let Some(address) = &self.address {
            let mut query = serde_json::to_value(&devices)?;
            query["address"] = address.as_str().into();
            return client.look_up("/api/v1/mqtt/devices", &query);
        }

        client.look_up("/api/v1/mqtt/devices", &devices)
    }
}

// === impl SessionsArguments ===

impl SessionsArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let Some(action) = &self.action else {
            return self.selection.list(options);
        };
        listing::check_unused(&self.selection)?;
        match action {
            SessionAction::List(selection) => selection.list(options),
            SessionAction::Show { client_id } => {
                let client_id = client_id.clone();
                let query = OfClient { client_id };
                let session =
                    Client::new(options)?.look_up("/api/v1/mqtt/sessions/show", &query)?;
                output::show(options, &session, session_lines)
            }
            SessionAction::Delete {
                client_id,
                confirmation,
            } => {
                if confirmation.is_needed() {
                    confirm::ask(&deletion_loss(client_id, options)?)?;
                }
                let done = "deleted the session of";
                end(client_id, options, "/api/v1/mqtt/sessions/delete", done)
            }
        }
    }
}

// === impl SubscriptionsArguments ===

impl SubscriptionsArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        if self.shared {
            let fetch = |(limit, cursor)| {
                let query =
                    serde_json::json!({ "topic": self.topic, "limit": limit, "cursor": cursor });
                client.look_up("/api/v1/mqtt/subscriptions/shared", &query)
            };
            return self.page.list(options, fetch, super::shared::line);
        }
        let fetch = |(limit, cursor)| {
            let query = SubscriptionsQuery {
                client_id: self.client.clone(),
                topic: self.topic.clone(),
                limit,
                cursor,
            };
            client.look_up("/api/v1/mqtt/subscriptions", &query)
        };
        self.page.list(options, fetch, subscription_line)
    }
}
