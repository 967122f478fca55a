//! The table of routes.

use std::future::ready;

use axum::response::IntoResponse as _;
use mainstem_broker::security::Operation;
use mainstem_env::BoxFuture;
use serde_json::json;

use super::{
    acls, backup, bans,
    call::Call,
    certificates, changes, cluster,
    console::{self, File},
    debug, groups, health, links,
    mqtt::{self, act, inspect},
    quotas, records,
    reply::{Reply, as_json},
    revocations, schemas, setup, status, tier, tokens, topics, user_import, user_test, users,
    warnings,
};

/// The prefix of the API's paths.
const PREFIX: &str = "/api/v1";

/// The routes that are served only without the prefix.
const PAGES: &[Route] = &[
    open("/", |call| file(&call, &console::PAGE)),
    open("/console/app.js", |call| file(&call, &console::SCRIPT)),
    open("/console/app.css", |call| file(&call, &console::STYLE)),
    open("/console/icon.svg", |call| file(&call, &console::ICON)),
];

/// The list of routes, served at the prefix, and at `/` to a caller that asks for JSON.
const INDEX: Route = read("/", |_| now(index()));

/// The routes for probes and scrapers, which are served with and without the prefix.
const MONITORING: &[Route] = &[
    open("/healthz", |_| now(Ok("ok\n".into_response()))),
    open("/readyz", |call| now(status::readyz(call.admin()))),
    Route::new("/metrics", Access::Scrape, |call| {
        now(Ok(status::metrics(call.admin(), &call.head.headers)))
    }),
    read("/status", |call| now(status::status(&call))),
];

/// The routes that are served only with the prefix.
const VERSIONED: &[Route] = &[
    open("/openapi.yaml", |call| file(&call, &console::OPENAPI)),
    open("/info", |call| now(tokens::info(&call))),
    Route::new("/login", Access::Login, |call| {
        Box::pin(tokens::log_in(call))
    }),
    Route::new("/logout", Access::Logout, |call| {
        Box::pin(tokens::log_out(call))
    }),
    change("/warnings", |call| Box::pin(warnings::list(call))),
    read("/traffic", |call| Box::pin(status::traffic(call))),
    read("/cluster/health", |call| Box::pin(health::health(call))),
    read("/cluster/usage", |call| Box::pin(status::usage(call))),
    read("/cluster/history", |call| Box::pin(status::history(call))),
    read("/mqtt/traces", |call| Box::pin(inspect::traces(call))),
    read("/denials", |call| Box::pin(acls::denials(call))),
    read("/certificates", |call| Box::pin(certificates::list(call))),
    read("/certificates/check", |call| {
        now(certificates::check(&call))
    }),
    read("/certificates/revoked", |call| {
        Box::pin(certificates::revoked(call))
    }),
    change("/debug/file", |call| Box::pin(debug::file(call))),
    lookup("/acls/page", |call| Box::pin(acls::page(call))),
    change("/mqtt/retained/delete-matching", |call| {
        Box::pin(act::delete_retained_matching(call))
    }),
    change("/users/retire", |call| Box::pin(users::retire(call))),
    change("/users/import/plan", |call| {
        Box::pin(user_import::plan(call))
    }),
    change("/users/import/apply", |call| {
        Box::pin(user_import::apply(call))
    }),
    lookup("/topics", |call| Box::pin(topics::list(call))),
    lookup("/topics/show", |call| Box::pin(topics::show(call))),
    lookup("/topics/partitions", |call| {
        Box::pin(topics::partitions(call))
    }),
    lookup("/topics/rates", |call| Box::pin(topics::rates(call))),
    lookup("/topics/segments", |call| Box::pin(topics::segments(call))),
    change("/topics/create", |call| Box::pin(topics::create(call))),
    change("/topics/delete", |call| Box::pin(topics::delete(call))),
    change("/topics/alter", |call| Box::pin(changes::alter_topic(call))),
    change("/topics/grow", |call| Box::pin(changes::grow_topic(call))),
    change("/topics/reassign", |call| Box::pin(changes::reassign(call))),
    lookup("/topics/reassignments", |call| {
        Box::pin(changes::reassignments(call))
    }),
    read("/schemas", |call| Box::pin(schemas::list(call))),
    read("/schemas/show", |call| Box::pin(schemas::show(call))),
    change("/schemas/set", |call| Box::pin(schemas::set(call))),
    change("/schemas/check", |call| Box::pin(schemas::check(call))),
    change("/schemas/remove", |call| Box::pin(schemas::remove(call))),
    change("/setup/read", |call| Box::pin(setup::read(call))),
    change("/setup/topic", |call| Box::pin(setup::topic(call))),
    change("/setup/schema", |call| Box::pin(setup::schema(call))),
    change("/setup/sync", |call| Box::pin(setup::sync(call))),
    change("/records/delete", |call| {
        Box::pin(changes::delete_records(call))
    }),
    change("/groups/delete", |call| {
        Box::pin(changes::delete_group(call))
    }),
    change("/groups/offsets/delete", |call| {
        Box::pin(changes::delete_offsets(call))
    }),
    read("/cluster/configs", |call| {
        Box::pin(changes::broker_configs(call))
    }),
    change("/cluster/configs/alter", |call| {
        Box::pin(changes::alter_brokers(call))
    }),
    lookup("/records", |call| Box::pin(records::read(call))),
    lookup("/records/summary", |call| Box::pin(records::summary(call))),
    publish("/records/produce", |call| Box::pin(records::produce(call))),
    lookup("/groups", |call| Box::pin(groups::list(call))),
    read("/groups/lagging", |call| Box::pin(groups::lagging(call))),
    lookup("/groups/show", |call| Box::pin(groups::show(call))),
    lookup("/groups/members", |call| Box::pin(groups::members(call))),
    lookup("/groups/offsets", |call| Box::pin(groups::offsets(call))),
    change("/groups/reset", |call| Box::pin(groups::reset(call))),
    lookup("/groups/configs", |call| {
        Box::pin(changes::group_configs(call))
    }),
    change("/groups/configs/alter", |call| {
        Box::pin(changes::alter_group(call))
    }),
    change("/cluster/elect", |call| Box::pin(changes::elect(call))),
    lookup("/cluster/transactions", |call| {
        Box::pin(changes::transactions(call))
    }),
    lookup("/mqtt/top/devices", |call| {
        Box::pin(mqtt::top::devices(call))
    }),
    lookup("/mqtt/top/topics", |call| Box::pin(mqtt::top::topics(call))),
    lookup("/mqtt/delayed", |call| Box::pin(mqtt::delayed::list(call))),
    change("/mqtt/delayed/cancel", |call| {
        Box::pin(mqtt::delayed::cancel(call))
    }),
    read("/links", |call| Box::pin(links::list(call))),
    read("/links/show", |call| Box::pin(links::show(call))),
    read("/links/sites", |call| Box::pin(links::sites(call))),
    change("/links/add", |call| Box::pin(links::add(call))),
    change("/links/alter", |call| Box::pin(links::alter(call))),
    change("/links/pause", |call| {
        Box::pin(links::set_paused(call, true))
    }),
    change("/links/resume", |call| {
        Box::pin(links::set_paused(call, false))
    }),
    change("/links/skip", |call| Box::pin(links::skip(call))),
    change("/links/retry", |call| Box::pin(links::retry(call))),
    change("/links/rewind", |call| Box::pin(links::rewind(call))),
    change("/links/remove", |call| Box::pin(links::remove(call))),
    read("/backups", |call| Box::pin(backup::list(call))),
    change("/mqtt/rebalance", |call| Box::pin(act::rebalance(call))),
    read("/mqtt/fleet", |call| Box::pin(mqtt::device::fleet(call))),
    lookup("/mqtt/devices", |call| Box::pin(mqtt::device::list(call))),
    lookup("/mqtt/retained/count", |call| {
        Box::pin(inspect::retained_count(call))
    }),
    lookup("/mqtt/device", |call| Box::pin(mqtt::device::show(call))),
    lookup("/mqtt/troubled", |call| Box::pin(mqtt::trouble::list(call))),
    read("/mqtt/troubled/summary", |call| {
        Box::pin(mqtt::trouble::summary(call))
    }),
    lookup("/mqtt/presence", |call| {
        Box::pin(mqtt::device::presence(call))
    }),
    lookup("/mqtt/subscriptions/shared", |call| {
        Box::pin(mqtt::shared::list(call))
    }),
    lookup("/mqtt/retained/tree", |call| {
        Box::pin(inspect::retained_tree(call))
    }),
    read("/cluster/status", |call| Box::pin(status::cluster_of(call))),
    read("/cluster/nodes", |call| now(status::nodes_of(call.admin()))),
    change("/cluster/drain", |call| Box::pin(cluster::drain(call))),
    read("/cluster/drain/status", |call| {
        Box::pin(cluster::status(call))
    }),
    change("/cluster/remove", |call| Box::pin(cluster::remove(call))),
    change("/backup/records", |call| Box::pin(backup::records(call))),
    change("/backup/catalog", |call| Box::pin(backup::catalog(call))),
    change("/restore/catalog", |call| Box::pin(backup::begin(call))),
    change("/restore/records", |call| Box::pin(backup::write(call))),
    change("/backup/start", |call| Box::pin(backup::start(call))),
    change("/restore/start", |call| {
        Box::pin(backup::start_restore(call))
    }),
    read("/backup/status", |call| Box::pin(backup::status(call))),
    read("/tier/status", |call| now(tier::status(&call))),
    change("/tier/restore", |call| Box::pin(tier::restore(call))),
    read("/tier/restore/status", |call| now(tier::restoring(&call))),
    read("/users", |call| Box::pin(users::list(call))),
    change("/users/add", |call| Box::pin(users::add(call))),
    change("/users/passwd", |call| Box::pin(users::passwd(call))),
    change("/users/test", |call| Box::pin(user_test::test(call))),
    change("/users/remove", |call| Box::pin(users::remove(call))),
    change("/users/import", |call| Box::pin(users::import(call))),
    read("/acls", |call| Box::pin(acls::list(call))),
    read("/acls/check", |call| now(acls::check(&call))),
    change("/acls/add", |call| Box::pin(acls::add(call))),
    change("/acls/remove", |call| Box::pin(acls::remove(call))),
    read("/quotas", |call| now(quotas::list(&call))),
    change("/quotas/set", |call| Box::pin(quotas::set(call))),
    change("/quotas/remove", |call| Box::pin(quotas::remove(call))),
    read("/bans", |call| now(bans::list(&call))),
    change("/bans/add", |call| Box::pin(bans::add(call))),
    change("/bans/remove", |call| Box::pin(bans::remove(call))),
    change("/certificates/revoke", |call| {
        Box::pin(revocations::revoke(call))
    }),
    change("/certificates/record", |call| {
        Box::pin(revocations::record(call))
    }),
    read("/mqtt/routes", |call| now(mqtt::routes::list(&call))),
    read("/mqtt/routes/test", |call| now(mqtt::routes::test(&call))),
    change("/mqtt/routes/add", |call| Box::pin(mqtt::routes::add(call))),
    change("/mqtt/routes/remove", |call| {
        Box::pin(mqtt::routes::remove(call))
    }),
    lookup("/mqtt/clients", |call| Box::pin(inspect::clients(call))),
    change("/mqtt/clients/kick", |call| Box::pin(act::kick(call))),
    lookup("/mqtt/sessions", |call| Box::pin(inspect::sessions(call))),
    lookup("/mqtt/sessions/show", |call| {
        Box::pin(inspect::session(call))
    }),
    change("/mqtt/sessions/delete", |call| {
        Box::pin(act::delete_session(call))
    }),
    lookup("/mqtt/subscriptions", |call| {
        Box::pin(inspect::subscriptions(call))
    }),
    lookup("/mqtt/retained", |call| Box::pin(inspect::retained(call))),
    lookup("/mqtt/retained/show", |call| {
        Box::pin(inspect::retained_message(call))
    }),
    change("/mqtt/retained/delete", |call| {
        Box::pin(act::delete_retained(call))
    }),
    publish("/mqtt/publish", |call| Box::pin(act::publish(call))),
    change("/mqtt/traces/start", |call| {
        Box::pin(act::start_trace(call))
    }),
    lookup("/mqtt/traces/events", |call| {
        Box::pin(inspect::events(call))
    }),
    change("/mqtt/traces/stop", |call| Box::pin(act::stop_trace(call))),
];

type RouteHandler = fn(Call) -> BoxFuture<'static, Reply>;

pub(super) struct Route {
    path: &'static str,
    pub(super) access: Access,
    pub(super) handler: RouteHandler,
}

/// The kind of a route, which decides both the HTTP method and the required right.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Open,
    Read,
    /// A read that also takes POST, for parameters that are too long for a URL.
    Lookup,
    Login,
    /// Like a login, but a session needs no right to end itself.
    Logout,
    Change,
    /// A read that the right to the metrics allows too.
    Scrape,
    /// Needs no right to the cluster: the handler checks Write on the topic.
    Publish,
}

const fn open(path: &'static str, handler: RouteHandler) -> Route {
    Route::new(path, Access::Open, handler)
}

const fn read(path: &'static str, handler: RouteHandler) -> Route {
    Route::new(path, Access::Read, handler)
}

const fn lookup(path: &'static str, handler: RouteHandler) -> Route {
    Route::new(path, Access::Lookup, handler)
}

const fn change(path: &'static str, handler: RouteHandler) -> Route {
    Route::new(path, Access::Change, handler)
}

const fn publish(path: &'static str, handler: RouteHandler) -> Route {
    Route::new(path, Access::Publish, handler)
}

fn now(reply: Reply) -> BoxFuture<'static, Reply> {
    Box::pin(ready(reply))
}

fn file(call: &Call, file: &File) -> BoxFuture<'static, Reply> {
    now(Ok(file.serve(&call.head.headers)))
}

/// Returns the route for `path`, and the path without the prefix.
pub(super) fn find(path: &str, wants_json: bool) -> (Option<&'static Route>, &str) {
    let (own, path, is_index) = match path.strip_prefix(PREFIX) {
        Some(rest) => (VERSIONED, rest, matches!(rest, "" | "/")),
        None => (PAGES, path, path == "/" && wants_json),
    };
    let found = own
        .iter()
        .chain(MONITORING)
        .find(|route| route.path == path);
    (if is_index { Some(&INDEX) } else { found }, path)
}

fn index() -> Reply {
    let routes = [&INDEX]
        .into_iter()
        .chain(MONITORING)
        .chain(VERSIONED)
        .map(|route| {
            let needs = route.access.needs().map(Operation::name);
            json!({ "method": route.access.method(), "path": route.path, "needs": needs })
        });
    Ok(as_json(&routes.collect::<Vec<_>>()))
}

// === impl Route ===

impl Route {
    const fn new(path: &'static str, access: Access, handler: RouteHandler) -> Self {
        Self {
            path,
            access,
            handler,
        }
    }
}

// === impl Access ===

impl Access {
    pub(super) fn method(self) -> &'static str {
        match self {
            Self::Open | Self::Read | Self::Lookup | Self::Scrape => "GET",
            Self::Login | Self::Logout | Self::Change | Self::Publish => "POST",
        }
    }

    /// The operation that the caller needs. Write is checked on the topic, and the others on
    /// Cluster.
    pub(super) fn needs(self) -> Option<Operation> {
        match self {
            Self::Open => None,
            Self::Read | Self::Lookup | Self::Login | Self::Logout | Self::Scrape => {
                Some(Operation::Describe)
            }
            Self::Publish => Some(Operation::Write),
            Self::Change => Some(Operation::Alter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_routes_for_monitoring_need_no_prefix() {
        for path in ["/healthz", "/readyz", "/metrics", "/status"] {
            assert!(find(path, false).0.is_some(), "{path}");
            assert!(find(&format!("{PREFIX}{path}"), false).0.is_some());
        }

        for Route { path, .. } in VERSIONED {
            assert!(find(path, false).0.is_none(), "{path}");
        }
    }
}
