//! Fetches the set-up of a cluster. The number of calls does not grow with users, ACLs or topics.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_admin_types::{
    mqtt::routes::MqttRoute,
    operator::{SchemaInfo, StoredSetup},
    security::{Ban, BanKind, EntityQuotas, Rule, User},
};
use mainstem_broker::security::{Acl, Permission, QuotaEntity};
use mainstem_metadata::mqtt_routes::RoutePattern;
use serde_json::json;

use super::{
    configs::Scope,
    file::{Limits, respell_address},
    routes::Route,
};
use crate::remote_command::{CommandError, client::Client, user};

/// The set-up of a cluster, with values spelt as in a file that was read.
#[derive(Default)]
pub(super) struct Cluster {
    pub(super) stored: StoredSetup,
    /// The topics that have a schema.
    pub(super) schemas: BTreeSet<String>,
    pub(super) routes: Vec<Route>,
    pub(super) users: BTreeMap<String, User>,
    pub(super) acls: BTreeSet<Acl>,
    pub(super) bans: Vec<Ban>,
    pub(super) quotas: BTreeMap<QuotaEntity, Limits>,
}

impl Cluster {
    pub(super) fn fetch(client: &Client) -> Result<Self, CommandError> {
        // This call comes first, because it brings the node's other listings up to date.
        let mut stored: StoredSetup = client.post("/api/v1/setup/read", &json!({}))?;
        if stored.nodes.is_empty() {
            return Err(client.unexpected("the set-up lists no node"));
        }
        Scope::Cluster.respell(&mut stored.configs);
        for topic in stored.topics.values_mut() {
            Scope::Topic.respell(&mut topic.configs.own);
            Scope::Topic.respell(&mut topic.configs.chosen);
        }
        let schemas: Vec<SchemaInfo> = client.get("/api/v1/schemas")?;
        let mut cluster = Self {
            stored,
            schemas: schemas.into_iter().map(|schema| schema.topic).collect(),
            ..Self::default()
        };
        let unexpected = |what: String| client.unexpected(&what);
        for route in client.get::<Vec<MqttRoute>>("/api/v1/mqtt/routes")? {
            let pattern = RoutePattern::parse(&route.filter, route.key.as_deref());
            cluster.routes.push(Route {
                pattern: pattern.map_err(|error| unexpected(error.to_string()))?,
                topic: route.topic,
                partitions: Some(route.partitions),
                from_now: route.from_now,
            });
        }
        for EntityQuotas { entity, quotas } in client.get::<Vec<_>>("/api/v1/quotas")? {
            let entity = QuotaEntity::try_from(entity).map_err(unexpected)?;
            cluster.quotas.insert(entity, quotas);
        }

        if cluster.has_security() {
            cluster.users = user::all(client)?
                .into_iter()
                .map(|user| (user.name.clone(), user))
                .collect();
            cluster.bans = client.get("/api/v1/bans")?;
            for mut rule in client.get::<Vec<Rule>>("/api/v1/acls")? {
                // A removal matches every spelling of an address, so they must count as one ACL.
                respell_address(&mut rule.host);
                cluster
                    .acls
                    .insert(Acl::try_from(rule).map_err(unexpected)?);
            }
        }
        Ok(cluster)
    }

    /// Returns the users that are retired, or banned without an end.
    pub(super) fn banned_users(&self) -> BTreeSet<&str> {
        self.bans
            .iter()
            .filter(|ban| matches!(ban.kind, BanKind::User) && ban.until_ms.is_none())
            .map(|ban| ban.value.as_str())
            .collect()
    }

    /// Returns the Denies that removed users keep. Each is an ACL of that user, with the ACL of the
    /// role that it stands for.
    pub(super) fn kept_denies(&self) -> Vec<(Acl, &Acl)> {
        let mut of_roles: BTreeMap<&str, Vec<&Acl>> = BTreeMap::new();
        for acl in &self.acls {
            if acl.permission == Permission::Deny
                && let Some(role) = acl.principal.strip_prefix("Role:")
            {
                of_roles.entry(role).or_default().push(acl);
            }
        }

        let mut kept = Vec::new();
        for (name, roles) in &self.stored.removed_with_denies {
            let denies = roles.iter().filter_map(|role| of_roles.get(role.as_str()));
            for &of_role in denies.flatten() {
                let of_user = Acl {
                    principal: format!("User:{name}"),
                    ..of_role.clone()
                };
                kept.push((of_user, of_role));
            }
        }
        kept
    }

    /// Returns the `retention.ms` that the broker would now choose for a new topic of MQTT.
    pub(super) fn mqtt_retention(&self) -> String {
        self.stored.created_topic_retention_ms.to_string()
    }

    pub(super) fn has_security(&self) -> bool {
        self.stored.bootstrap_user.is_some()
    }
}
