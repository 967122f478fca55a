//! The one path from a request to a handler.

use std::sync::Arc;

use axum::{
    http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header},
    response::{IntoResponse, Response},
};
use hyper::body::Incoming;
use mainstem_broker::{Caller, Protocol};

use super::{
    browser,
    call::Call,
    connection::AdminConnection,
    login,
    reply::{Rejection, Reply},
    routes::{self, Access, Route},
};

/// Checks the caller, and only then serves the request.
pub(super) async fn respond(session: Arc<AdminConnection>, request: Request<Incoming>) -> Response {
    let mut response = check_and_serve(session, request).await;
    browser::protect(response.headers_mut());
    response
}

async fn check_and_serve(session: Arc<AdminConnection>, request: Request<Incoming>) -> Response {
    let (head, body) = request.into_parts();
    let (route, path) = routes::find(head.uri.path(), is_json(&head.headers, header::ACCEPT));
    let names = &session.allowed_hosts;
    if let Err(rejection) = browser::check(path, &head.headers, names, session.is_secured) {
        return closing(rejection.into_response());
    }

    // An unknown path is protected too.
    let access = route.map_or(Access::Read, |route| route.access);
    let needs = access.needs();
    let mut caller = Caller::anonymous(Protocol::Admin, session.peer, "");
    let mut grant = None;
    if needs.is_some() && session.is_secured {
        grant = match login::authorize(&session, &mut caller, &head.headers, access).await {
            Ok(grant) => Some(grant),
            Err(rejection) => return closing(rejection.into_response()),
        };
    }
    let is_authorized = needs.is_some() || !session.is_secured;
    if is_authorized {
        session.note_authorized();
    }

    let is_unproven = access == Access::Publish && session.is_secured;
    let response = match route {
        Some(route) => {
            let call = Call::new(session, caller, grant, head, body);
            serve(route, call).await.into_response()
        }
        None => Rejection::NoRoute.into_response(),
    };

    // Any user reaches the handler of a publish, so only a successful publish proves a right.
    if is_authorized && (!is_unproven || response.status().is_success()) {
        response
    } else {
        closing(response)
    }
}

/// Makes the response close the connection, because only an authorized caller may keep one.
fn closing(mut response: Response) -> Response {
    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(header::CONNECTION, close);
    response
}

async fn serve(route: &Route, call: Call) -> Reply {
    let method = if call.head.method == Method::HEAD {
        "GET"
    } else {
        call.head.method.as_str()
    };
    let is_long_lookup = route.access == Access::Lookup && method == "POST";
    if method != route.access.method() && !is_long_lookup {
        return Err(Rejection::Method(route.access.method()));
    }
    if route.access.method() == "GET" {
        return (route.handler)(call).await;
    }
    // A page of another origin can make a browser send a form, but not this type.
    if !is_json(&call.head.headers, header::CONTENT_TYPE) {
        return Err(Rejection::NotJson);
    }
    // The change runs in its own task, so that a disconnect cannot separate a change from its audit
    // event.
    let env = call.env().clone();
    let changed = env.start("admin-change", (route.handler)(call));
    changed.await.unwrap_or(Err(Rejection::Stopping))
}

fn is_json(headers: &HeaderMap, name: HeaderName) -> bool {
    let value = headers.get(name);
    let media_type = value.and_then(|value| value.to_str().ok()?.split(';').next());
    media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json"))
}
