//! The table of routes, and the one path from a request to a handler.

use std::{future::ready, sync::Arc};

use axum::{
    http::{HeaderMap, HeaderValue, Method, Request, header},
    response::{IntoResponse, Response},
};
use hyper::body::Incoming;
use mainstem_broker::{Caller, Protocol, security::Operation};
use mainstem_env::BoxFuture;
use serde_json::json;

use super::{
    acls, backup, bans,
    call::Call,
    cluster,
    connection::Session,
    login,
    mqtt::{self, act, inspect},
    quotas,
    reply::{Rejection, Reply, as_json},
    status, tier, users,
};

const ROUTES: &[Route] = &[
    open("/healthz", |_| now(Ok("ok\n".into_response()))),
    open("/readyz", |call| now(status::readyz(call.admin()))),
    read("/", |_| now(Ok(index()))),
    read("/metrics", |call| {
        now(Ok(status::metrics(call.admin(), &call.head.headers)))
    }),
    read("/status", |call| now(status::status(call.admin()))),
    read("/cluster/status", |call| {
        now(status::cluster_of(call.admin()))
    }),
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
    read("/tier/status", |call| now(tier::status(&call))),
    change("/tier/restore", |call| Box::pin(tier::restore(call))),
    read("/tier/restore/status", |call| now(tier::restoring(&call))),
    read("/users", |call| Box::pin(users::list(call))),
    change("/users/add", |call| Box::pin(users::add(call))),
    change("/users/passwd", |call| Box::pin(users::passwd(call))),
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
    change("/mqtt/publish", |call| Box::pin(act::publish(call))),
    change("/mqtt/traces/start", |call| {
        Box::pin(act::start_trace(call))
    }),
    lookup("/mqtt/traces/events", |call| {
        Box::pin(inspect::events(call))
    }),
    change("/mqtt/traces/stop", |call| Box::pin(act::stop_trace(call))),
];

type RouteHandler = fn(Call) -> BoxFuture<'static, Reply>;

struct Route {
    path: &'static str,
    access: Access,
    handler: RouteHandler,
}

/// What a route does, which decides both its method and the right that it needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Open,
    Read,
    /// A read that also takes POST, for parameters that are too long for a URL.
    Lookup,
    Change,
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

fn now(reply: Reply) -> BoxFuture<'static, Reply> {
    Box::pin(ready(reply))
}

/// Checks the caller, and only then serves the request.
pub(super) async fn respond(session: Arc<Session>, request: Request<Incoming>) -> Response {
    let (head, body) = request.into_parts();
    let route = ROUTES.iter().find(|route| route.path == head.uri.path());
    // An unknown path is protected too.
    let needs = route.map_or(Access::Read, |route| route.access).needs();
    let mut caller = Caller::anonymous(Protocol::Admin, session.peer, "");
    let mut grant = None;
    if let Some(operation) = needs.filter(|_| session.is_secured) {
        grant = match login::authorize(&session, &mut caller, &head.headers, operation).await {
            Ok(grant) => Some(grant),
            Err(rejection) => return closing(rejection.into_response()),
        };
    }
    let is_authorized = needs.is_some() || !session.is_secured;
    if is_authorized {
        session.note_authorized();
    }
    let response = match route {
        Some(route) => {
            let call = Call::new(session, caller, grant, head, body);
            route.serve(call).await.into_response()
        }
        None => Rejection::NoRoute.into_response(),
    };
    match is_authorized {
        true => response,
        false => closing(response),
    }
}

/// Only an authorized caller keeps its connection.
fn closing(mut response: Response) -> Response {
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(header::CONNECTION, close);
    response
}

fn index() -> Response {
    let routes = ROUTES.iter().map(|route| {
        let needs = route.access.needs().map(Operation::name);
        json!({ "method": route.access.method(), "path": route.path, "needs": needs })
    });
    as_json(&routes.collect::<Vec<_>>())
}

fn is_json(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE);
    let media_type = content_type.and_then(|value| value.to_str().ok()?.split(';').next());
    media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json"))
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

    async fn serve(&self, call: Call) -> Reply {
        let method = match call.head.method == Method::HEAD {
            true => "GET",
            false => call.head.method.as_str(),
        };
        let is_long_lookup = self.access == Access::Lookup && method == "POST";
        if method != self.access.method() && !is_long_lookup {
            return Err(Rejection::Method(self.access.method()));
        }
        if self.access != Access::Change {
            return (self.handler)(call).await;
        }
        // A page of another origin can make a browser send a form, but not this type.
        if !is_json(&call.head.headers) {
            return Err(Rejection::NotJson);
        }
        // A task of its own: a client that disconnects must not part a change from its audit event.
        let env = call.env().clone();
        let changed = env.start("admin-change", (self.handler)(call));
        changed.await.unwrap_or(Err(Rejection::Stopping))
    }
}

// === impl Access ===

impl Access {
    fn method(self) -> &'static str {
        match self {
            Self::Open | Self::Read | Self::Lookup => "GET",
            Self::Change => "POST",
        }
    }

    /// The operation on Cluster that the caller must be allowed.
    fn needs(self) -> Option<Operation> {
        match self {
            Self::Open => None,
            Self::Read | Self::Lookup => Some(Operation::Describe),
            Self::Change => Some(Operation::Alter),
        }
    }
}
