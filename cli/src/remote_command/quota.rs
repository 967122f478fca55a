//! `mainstem quota` sets, removes and lists client quotas.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use mainstem_admin_types::{
    security::{self as api, Entity, EntityQuotas, RemoveQuotas},
    warnings::PlannedChange,
};
use mainstem_broker::security::{EntityName, QuotaEntity, QuotaKey};
use mainstem_process::escape;

use super::{
    Action, CommandError, client::Client, options::ConnectionOptions, output, spelling, warnings,
};

/// The name of the default entity, as Kafka's tools print it.
pub(super) const DEFAULT_NAME: &str = "<default>";

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaAction {
    /// Set quotas of a user, a client id, both together, or an IP address.
    ///
    /// They hold per node, for Kafka and MQTT together, with or without security.
    ///
    /// Keys of users and client ids: producer_byte_rate and consumer_byte_rate (a size per second,
    /// such as 1MB), mqtt_message_rate (publishes per second), max_connections, request_percentage
    /// (of one thread, for Kafka requests) and controller_mutation_rate (partitions per second). Key
    /// of addresses: connection_creation_rate (per second).
    Set {
        #[command(flatten)]
        entity: EntityArguments,
        /// The quotas to set. The entity's others stay.
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = key_and_value)]
        quotas: Vec<(QuotaKey, f64)>,
    },
    /// Remove quotas. Fails if the entity has none of them.
    Remove {
        #[command(flatten)]
        entity: EntityArguments,
        /// The quotas to remove.
        #[arg(required = true, value_name = "KEY", value_parser = key)]
        keys: Vec<QuotaKey>,
    },
    /// List the quotas, one line per entity.
    List,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct EntityArguments {
    /// A user's name, without `User:`.
    #[arg(long, value_name = "NAME", conflicts_with = "user_default")]
    user: Option<String>,
    /// Each user without a quota of its own; the same as --user '<default>'.
    #[arg(long)]
    user_default: bool,
    /// A Kafka client id or an MQTT client identifier.
    #[arg(long, value_name = "NAME", conflicts_with = "client_id_default")]
    client_id: Option<String>,
    /// Each client id without a quota of its own; the same as --client-id '<default>'.
    #[arg(long)]
    client_id_default: bool,
    /// An IP address.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "ip_default")]
    #[arg(conflicts_with_all = ["user", "user_default", "client_id", "client_id_default"])]
    ip: Option<String>,
    /// Each address without a quota of its own; the same as --ip '<default>'.
    #[arg(long, conflicts_with_all = ["user", "user_default", "client_id", "client_id_default"])]
    ip_default: bool,
}

fn key(name: &str) -> Result<QuotaKey, String> {
    let all = QuotaKey::VALUES.into_iter().map(QuotaKey::name);
    QuotaKey::from_name(name).ok_or_else(|| api::unknown("quota", name, all))
}

pub(super) fn key_and_value(text: &str) -> Result<(QuotaKey, f64), String> {
    let (name, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    let key = key(name)?;
    Ok((key, api::quota_value(key, value)?))
}

fn line(EntityQuotas { entity, quotas }: &EntityQuotas) -> String {
    // The order is reversed, so that the user precedes the client id.
    let parts = entity.0.iter().rev().map(|(kind, name)| {
        let name = match name.as_deref() {
            None => DEFAULT_NAME.to_owned(),
            Some(DEFAULT_NAME) => escape::quoted(DEFAULT_NAME),
            Some(name) => escape::value(name),
        };
        format!("{}={name}", escape::line(kind))
    });
    let values = quotas
        .iter()
        .map(|(key, value)| format!("{}={value}", key.name()));
    parts.chain(values).collect::<Vec<_>>().join(" ")
}

// === impl QuotaAction ===

impl Action for QuotaAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        if let Self::Set { entity, .. } = self {
            entity
                .user
                .as_deref()
                .map_or(Ok(()), spelling::check_quota_user)?;
        }

        let client = Client::new(options)?;
        let changed: EntityQuotas = match self {
            Self::Set { entity, quotas } => {
                warnings::show(&client, &PlannedChange::SetQuota(entity.entity()))?;

                let entity = entity.entity();
                let quotas = quotas.iter().copied().collect();
                client.post("/api/v1/quotas/set", &EntityQuotas { entity, quotas })?
            }
            Self::Remove { entity, keys } => {
                let entity = entity.entity();
                let keys = keys.clone();
                client.post("/api/v1/quotas/remove", &RemoveQuotas { entity, keys })?
            }
            Self::List => {
                let all: Vec<EntityQuotas> = client.get("/api/v1/quotas")?;
                output::note_if_empty(options, &all, "no quotas");
                return output::show(options, &all, |all| all.iter().map(line).collect());
            }
        };

        output::show(options, &changed, |changed| {
            if changed.quotas.is_empty() {
                vec![format!("{} has no quotas", line(changed))]
            } else {
                vec![line(changed)]
            }
        })
    }
}

// === impl EntityArguments ===

impl EntityArguments {
    fn entity(&self) -> Entity {
        let part = |name: &Option<String>, is_default: bool| match name.as_deref() {
            Some(DEFAULT_NAME) => Some(EntityName::Default),
            Some(name) => Some(EntityName::Named(name.to_owned())),
            None => is_default.then_some(EntityName::Default),
        };
        Entity::from(&QuotaEntity {
            user: part(&self.user, self.user_default),
            client_id: part(&self.client_id, self.client_id_default),
            ip: part(&self.ip, self.ip_default),
        })
    }
}
