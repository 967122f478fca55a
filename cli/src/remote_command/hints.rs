//! Hints for a name that the node does not know: a similar name, or the command that lists the
//! names.

use hyper::StatusCode;
use mainstem_admin_api::warnings::{
    acls::{unknown_user, user_of},
    similar::{did_you_mean, nearest},
};
use mainstem_admin_types::links::LinkInfo;
use mainstem_config::topic_keys;
use serde_json::{Value, json};

use super::{CommandError, client::Client, output};

/// The number of candidate names to fetch in one request.
const NAMES_MAX: usize = 1_000;
/// The maximum number of configs that one hint suggests.
const KEYS_MAX: usize = 3;

/// The command and the API route that list one kind of name.
struct Listing {
    command: &'static str,
    path: &'static str,
    /// The query parameter that filters the names by text.
    search: &'static str,
    /// The JSON key of the list in a page. `name` is the key of the name in an item.
    items: &'static str,
    name: &'static str,
}

const TOPICS: Listing = Listing {
    command: "topic list",
    path: "/api/v1/topics",
    search: "search",
    items: "items",
    name: "name",
};
const GROUPS: Listing = Listing {
    command: "group list",
    path: "/api/v1/groups",
    name: "id",
    ..TOPICS
};
const USERS: Listing = Listing {
    command: "user list",
    path: "/api/v1/users",
    search: "prefix",
    items: "users",
    name: "name",
};
const SESSIONS: Listing = Listing {
    command: "mqtt sessions",
    path: "/api/v1/mqtt/sessions",
    search: "prefix",
    items: "items",
    name: "client_id",
};
const CLIENTS: Listing = Listing {
    command: "mqtt clients",
    path: "/api/v1/mqtt/clients",
    ..SESSIONS
};

/// The routes that get no suggestion, each with the listing command to recommend.
const OTHERS: [(&str, &str); 6] = [
    ("/api/v1/acls/remove", "acl list"),
    ("/api/v1/bans/remove", "ban list"),
    ("/api/v1/quotas/remove", "quota list"),
    ("/api/v1/mqtt/routes/remove", "mqtt route list"),
    ("/api/v1/mqtt/retained/show", "mqtt retained"),
    ("/api/v1/mqtt/retained/delete", "mqtt retained"),
];

/// Returns the hint for a request that failed with 404 and `reason`. The API has no error code for
/// which name is unknown, so the function matches the text of `reason`.
pub(super) fn for_missing(
    client: &Client,
    path: &str,
    parameters: &Value,
    reason: &str,
) -> Option<String> {
    let (listing, name) = if let Some(name) = between(reason, "topic '", "' does not exist") {
        if name.contains(['/', '+', '#']) {
            let hint = "this looks like an MQTT topic, which `topic consume`, `search` and `plot` read with --filter FILTER";
            return Some(hint.to_owned());
        }
        (TOPICS, name)
    } else if let Some(name) = between(reason, "user ", " does not exist") {
        (USERS, name)
    } else if let Some(name) = between(reason, "link ", " does not exist") {
        let links: Vec<LinkInfo> = client.get("/api/v1/links").unwrap_or_default();
        let names: Vec<_> = links.into_iter().map(|link| link.name).collect();
        return Some(suggestion(name, &names, "link list"));
    } else if reason == "no group has this id" {
        (GROUPS, parameters["id"].as_str()?)
    } else if matches!(
        reason,
        "no session has this client id" | "no session or recent connection has this client id"
    ) {
        (SESSIONS, parameters["client_id"].as_str()?)
    } else if reason == "no client with this id is connected" {
        (CLIENTS, parameters["client_id"].as_str()?)
    } else {
        let (_, command) = OTHERS.into_iter().find(|(route, _)| *route == path)?;
        return Some(see(command));
    };
    Some(listing.hint(client, name))
}

/// Warns if `principal` names a user that is not stored. A failed lookup causes no warning.
pub(super) fn warn_of_unknown_user(client: &Client, principal: &str) {
    let Some(name) = user_of(principal) else {
        return;
    };
    // An exact match sorts first among the names with that prefix.
    let found = USERS.page(client, Some(name), 1);
    if found.is_some_and(|(names, _)| !names.iter().any(|stored| stored == name)) {
        let hint = USERS.hint(client, name);
        output::warn(&format!("{}; {hint}", unknown_user(name)));
    }
}

/// Appends similar configs to the rejection of a request in which one of `keys` is not `known`.
pub(super) fn for_keys(
    mut error: CommandError,
    keys: impl IntoIterator<Item = impl AsRef<str>>,
    known: &[String],
) -> CommandError {
    if let CommandError::Rejected { reason, status, .. } = &mut error
        && matches!(*status, None | Some(StatusCode::BAD_REQUEST))
    {
        for key in keys {
            let similar = similar_keys(key.as_ref(), known);
            if !similar.is_empty() && reason.contains(key.as_ref()) {
                *reason = format!("{reason}; did you mean {}?", similar.join(" or "));
            }
        }
    }
    error
}

/// Like [`for_keys`], for the configs of a topic.
pub(super) fn for_topic_keys(
    error: CommandError,
    keys: impl IntoIterator<Item = impl AsRef<str>>,
) -> CommandError {
    let known: Vec<_> = topic_keys().iter().map(|key| key.name.to_owned()).collect();
    for_keys(error, keys, &known)
}

/// Returns the shortest configs that begin or end with the words of `key`, or else the nearest
/// spelling. A known key has no similar configs.
fn similar_keys<'a>(key: &str, known: &'a [String]) -> Vec<&'a str> {
    if known.iter().any(|name| name == key) {
        return Vec::new();
    }
    let head = format!("{key}.");
    let tail = format!(".{key}");
    let mut similar: Vec<&str> = known.iter().map(String::as_str).collect();
    similar.retain(|name| name.starts_with(&head) || name.ends_with(&tail));
    similar.sort_by_key(|name| name.len());
    similar.truncate(KEYS_MAX);
    if similar.is_empty() {
        similar.extend(nearest(key, known));
    }
    similar
}

/// Suggests the entry of `names` that is similar to `name`, or else the listing `command`.
fn suggestion(name: &str, names: &[String], command: &str) -> String {
    did_you_mean(name, names).unwrap_or_else(|| see(command))
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    text.strip_prefix(before)?.strip_suffix(after)
}

fn see(command: &str) -> String {
    format!("see `mainstem {command}`")
}

// === impl Listing ===

impl Listing {
    /// Suggests a similar name, or else the listing command. The node lists only what the user may
    /// describe, so a hint reveals no other name.
    fn hint(&self, client: &Client, name: &str) -> String {
        let (mut names, has_more) = self.page(client, None, NAMES_MAX).unwrap_or_default();
        if has_more {
            let half: String = name.chars().take(name.chars().count() / 2).collect();
            let page = self.page(client, Some(half.as_str()), NAMES_MAX);
            names.extend(page.unwrap_or_default().0);
        }
        suggestion(name, &names, self.command)
    }

    /// Fetches the first page of names, and whether more follow. Returns `None` if the request
    /// fails.
    fn page(
        &self,
        client: &Client,
        text: Option<&str>,
        limit: usize,
    ) -> Option<(Vec<String>, bool)> {
        let mut query = json!({ "limit": limit.to_string() });
        query[self.search] = json!(text);
        let page: Value = client.query(self.path, &query).ok()?;
        let names = page[self.items]
            .as_array()?
            .iter()
            .filter_map(|item| item[self.name].as_str())
            .map(str::to_owned)
            .collect();
        Some((names, !page["next"].is_null()))
    }
}
