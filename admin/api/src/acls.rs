//! The routes under `/acls`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_admin_types::{
    name_search::NameSearch,
    security::{
        self as api, CheckQuery, Checked, MQTT_RESOURCE, Rule, Rules, RulesAdded, RulesQuery,
        RulesRemoved,
    },
};
use mainstem_broker::{
    Principal,
    security::{
        Acl, AclFilter, Authorizer, CheckTarget, METRICS_NAME, Operation, PatternFilter,
        Permission, Resource, ResourceType, Roles, Subject,
    },
};
use serde::Deserialize;

use super::{
    call::{Call, LIST_BODY_BYTES_MAX},
    certificates,
    query::paging,
    reply::{Rejection, Reply, add_unreachable, as_json},
    slips,
};
use crate::denials::Denials;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PageQuery {
    #[serde(default)]
    search: NameSearch,
    user: Option<String>,
    limit: Option<String>,
    cursor: Option<String>,
}

/// The body of `POST /acls/add`: [`Rules`], and whether to only report their effects.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AddRules {
    acls: Vec<Rule>,
    #[serde(default)]
    dry_run: bool,
    /// Accepts names that look like [`slips`].
    #[serde(default)]
    verbatim: bool,
}

pub(super) async fn list(call: Call) -> Reply {
    let security = call.security()?;
    let RulesQuery { principal } = call.query()?;
    let filter = AclFilter {
        principal,
        ..AclFilter::default()
    };
    call.blocking(move || as_json(&rules(&security.authorizer().acls(&filter))))
        .await
}

pub(super) async fn page(mut call: Call) -> Reply {
    let security = call.security()?;
    let query: PageQuery = call.parameters().await?;
    let search = query.search;
    let paging = paging(query.limit, query.cursor)?;
    let user = query.user;
    let page = move || {
        let mut acls = security.authorizer().acls(&AclFilter::default());
        if let Some(user) = user {
            let Roles { held, former } = security.users().roles_of(&user, None);
            let mut principals: Vec<_> = held.iter().map(|role| format!("Role:{role}")).collect();
            principals.extend([format!("User:{user}"), "User:*".to_owned()]);
            let former: Vec<_> = former.iter().map(|role| format!("Role:{role}")).collect();
            acls.retain(|acl| {
                principals.contains(&acl.principal)
                    || (acl.permission == Permission::Deny && former.contains(&acl.principal))
            });
        }
        let has_text = |acl: &&Arc<Acl>| search.finds(&acl.principal) || search.finds(&acl.name);
        let page = paging.page(acls.iter().filter(has_text), |acl| Acl::clone(acl))?;
        Ok(as_json(&page.filter_map(|acl| Some(Rule::from(&**acl)))))
    };
    call.blocking(page).await?
}

pub(super) async fn denials(call: Call) -> Reply {
    call.security()?;
    let operator = call.operator()?;
    let mqtt = call.mqtt()?;
    let selection = certificates::Selection::default();
    let (denied, (failures, mut unreachable), certificates) = tokio::join!(
        operator.denials(),
        mqtt.admin().access_failures(&call.caller),
        certificates::of_cluster(call.admin().node()?, &selection),
    );
    add_unreachable(&mut unreachable, denied.unreachable);
    Ok(as_json(&Denials {
        items: denied.items,
        failures,
        // A node that reports its denials but no certificates runs a release that keeps none.
        rejected_certificates: certificates.rejected,
        unreachable,
    }))
}

pub(super) async fn add(mut call: Call) -> Reply {
    let security = call.security()?;
    let AddRules {
        acls,
        dry_run,
        verbatim,
    } = call.json(LIST_BODY_BYTES_MAX).await?;

    let authorizer = security.authorizer().clone();
    let prepared = call.blocking(move || {
        let acls = parse(Rules { acls }, |acl| {
            Ok(Authorizer::validate_strictly(acl)?)
        })?;
        let closed = by_principal(&acls, |deny| authorizer.topics_closed_by(deny));
        let withheld = by_principal(&acls, |deny| authorizer.metrics_withheld_by(deny));
        Ok::<_, Rejection>((closed, withheld, acls))
    });
    let (closed_topics, withheld_metrics, acls) = prepared.await??;

    let image = call.admin().node()?.metadata.image();
    let is_new = |acl: &&Acl| !image.security.acls.contains(*acl);
    if !verbatim {
        let found = acls.iter().filter(is_new).flat_map(slips::in_acl).collect();
        slips::check(&call, found).await?;
    }

    let authorizer = security.authorizer();
    let count = acls.len();
    let added = if dry_run {
        acls.iter().filter(is_new).count()
    } else {
        authorizer.create_acls(&call.caller, acls).await?
    };

    Ok(as_json(&RulesAdded {
        added,
        existing: count.saturating_sub(added),
        closed_topics,
        withheld_metrics,
    }))
}

/// Removes exactly the listed ACLs. Fails if none of the ACLs exists.
pub(super) async fn remove(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: Rules = call.json(LIST_BODY_BYTES_MAX).await?;
    let acls = parse(body, |_| Ok(()))?;
    let filters: Vec<_> = acls.into_iter().map(exactly).collect();
    let authorizer = security.authorizer();
    let removed = authorizer.delete_acls(&call.caller, &filters).await?;
    let removed = rules(&removed.concat());
    if removed.is_empty() {
        let message = "no such ACL: principal, permission, operation, resource, pattern and host \
                       must all be as listed";
        return Err(Rejection::NotFound(message.to_owned()));
    }
    Ok(as_json(&RulesRemoved { removed }))
}

pub(super) fn check(call: &Call) -> Reply {
    let security = call.security()?;
    // The users must be loaded, or the check would ignore their roles.
    security.users().check_held()?;

    let query: CheckQuery = call.query()?;
    let principal = api::principal(&query.principal).map_err(Rejection::Invalid)?;
    let operation = api::operation(&query.operation).map_err(Rejection::Invalid)?;
    let target = check_target(&query, operation).map_err(Rejection::Invalid)?;
    let subject = Subject {
        principal: Principal(principal.into()),
        host: query.host.map(|host| host.to_canonical()),
        client_id: query.client_id.as_deref().map(Arc::from),
        login_rights: None,
        user_id: None,
    };

    if let Some(banned) = security.bans().ban_of(&subject) {
        return Ok(as_json(&Checked {
            allowed: false,
            partly: false,
            reason: format!("{banned} is banned, whatever the ACLs allow"),
            acl: None,
        }));
    }

    let check = |target| security.authorizer().check(&subject, operation, target);
    let mut decision = check(target);
    // A right to the cluster includes the cluster's metrics.
    if !decision.is_allowed && target == CheckTarget::Kafka(Resource::Metrics) {
        decision = check(CheckTarget::Kafka(Resource::Cluster));
    }

    Ok(as_json(&Checked {
        allowed: decision.is_allowed,
        partly: decision.is_partial,
        reason: decision.reason,
        acl: decision.acl.as_deref().map(Rule::from),
    }))
}

fn check_target(query: &CheckQuery, operation: Operation) -> Result<CheckTarget<'_>, String> {
    let name = || query.name.as_deref().ok_or("the resource needs a name");
    if query.resource == MQTT_RESOURCE {
        return match operation {
            Operation::Read | Operation::Write | Operation::Create => {
                Ok(CheckTarget::Mqtt(name()?))
            }
            _ => Err("the operations over MQTT are read, write and create".to_owned()),
        };
    }
    let resource = match ResourceType::from_name(&query.resource) {
        Some(ResourceType::Topic) => Resource::Topic(name()?),
        Some(ResourceType::Group) => Resource::Group(name()?),
        Some(ResourceType::TransactionalId) => Resource::TransactionalId(name()?),
        Some(ResourceType::Cluster) if query.name.as_deref() == Some(METRICS_NAME) => {
            Resource::Metrics
        }
        Some(ResourceType::Cluster) => Resource::Cluster,
        _ => {
            let all = ["topic", "group", "transactional-id", "cluster", "mqtt"];
            return Err(api::unknown("resource", &query.resource, all.into_iter()));
        }
    };
    Ok(CheckTarget::Kafka(resource))
}

/// Returns the distinct ACLs of a body, after each has passed `validate`.
pub(super) fn parse(
    body: Rules,
    validate: fn(&Acl) -> Result<(), Rejection>,
) -> Result<Vec<Acl>, Rejection> {
    let mut acls = BTreeSet::new();
    for (index, rule) in body.acls.into_iter().enumerate() {
        let acl = Acl::try_from(rule).map_err(|reason| Rejection::Invalid(reason).at(index))?;
        validate(&acl).map_err(|rejection| rejection.at(index))?;
        acls.insert(acl);
    }
    Ok(acls.into_iter().collect())
}

/// Collects the topics that `topics_of` returns for the Denies among `acls`.
pub(super) fn by_principal(
    acls: &[Acl],
    topics_of: impl Fn(&Acl) -> Vec<String>,
) -> BTreeMap<String, Vec<String>> {
    let mut closed: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for acl in acls.iter().filter(|acl| acl.permission == Permission::Deny) {
        let topics = topics_of(acl);
        if !topics.is_empty() {
            let of_principal = closed.entry(acl.principal.clone()).or_default();
            of_principal.extend(topics);
        }
    }
    for topics in closed.values_mut() {
        topics.sort();
        topics.dedup();
    }
    closed
}

fn exactly(acl: Acl) -> AclFilter {
    AclFilter {
        principal: Some(acl.principal),
        resource: Some(acl.resource),
        name: Some(acl.name),
        pattern: PatternFilter::Exactly(acl.pattern),
        host: Some(acl.host),
        operation: Some(acl.operation),
        permission: Some(acl.permission),
    }
}

fn rules(acls: &[Arc<Acl>]) -> Vec<Rule> {
    acls.iter().map(|acl| Rule::from(&**acl)).collect()
}
