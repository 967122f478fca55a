//! What to try when the node does not know a name: a similar name, or the command that lists them.

use mainstem_config::edit_distance;
use mainstem_process::escape;
use serde_json::{Value, json};

use super::{client::Client, output};

/// How many names one request for a suggestion asks for.
const NAMES_MAX: usize = 1_000;
/// No suggestion is sought for a longer name: the work grows with the square.
const NAME_BYTES_MAX: usize = 256;
/// Names further apart than this are no typing mistakes.
const DISTANCE_MAX: usize = 3;

/// Where the names of one kind are listed.
struct Listing {
    command: &'static str,
    path: &'static str,
    /// The parameter that narrows the listing to the names that have some text.
    search: &'static str,
    /// The key of the list in a page, and that of the name in an item.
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
    path: "/users",
    search: "prefix",
    items: "users",
    name: "name",
};
const SESSIONS: Listing = Listing {
    command: "mqtt sessions",
    path: "/mqtt/sessions",
    search: "prefix",
    items: "items",
    name: "client_id",
};
const CLIENTS: Listing = Listing {
    command: "mqtt clients",
    path: "/mqtt/clients",
    ..SESSIONS
};

/// The routes whose subjects get no suggestion, each with the command that lists them.
const OTHERS: [(&str, &str); 6] = [
    ("/acls/remove", "acl list"),
    ("/bans/remove", "ban list"),
    ("/quotas/remove", "quota list"),
    ("/mqtt/routes/remove", "mqtt route list"),
    ("/mqtt/retained/show", "mqtt retained"),
    ("/mqtt/retained/delete", "mqtt retained"),
];

/// The hint for a request that the node has answered with 404 and `reason`. The API has no codes
/// that say which of a request's names is unknown, so the reason does.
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

/// Warns if `principal` names a user that is not stored. A node that cannot tell causes no warning.
pub(super) fn warn_of_unknown_user(client: &Client, principal: &str) {
    let name = principal.strip_prefix("User:");
    let Some(name) = name.filter(|name| !name.contains('*') && *name != "ANONYMOUS") else {
        return;
    };
    // Of the names that begin with it, the name itself is the first.
    let found = USERS.page(client, Some(name), 1);
    if found.is_some_and(|(names, _)| !names.iter().any(|stored| stored == name)) {
        output::warn(&format!(
            "no user {} is stored, which only a login by certificate, token or login service can do without; {}",
            escape::value(name),
            USERS.hint(client, name)
        ));
    }
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    text.strip_prefix(before)?.strip_suffix(after)
}

fn see(command: &str) -> String {
    format!("see `mainstem {command}`")
}

/// The one of `names` that was probably meant by `name`.
pub(super) fn nearest<'a>(name: &str, names: &'a [String]) -> Option<&'a str> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    let (typed, distance_max) = (name.to_lowercase(), (name.len() / 3).min(DISTANCE_MAX));
    let others = names.iter().map(String::as_str);
    others
        .filter(|other| *other != name && other.len().abs_diff(name.len()) <= distance_max)
        .map(|other| (edit_distance(&other.to_lowercase(), &typed), other))
        .min()
        .filter(|(distance, _)| *distance <= distance_max)
        .map(|(_, other)| other)
}

// === impl Listing ===

impl Listing {
    /// The node lists only what the user may describe, so a hint reveals nothing else.
    fn hint(&self, client: &Client, name: &str) -> String {
        let (mut names, has_more) = self.page(client, None, NAMES_MAX).unwrap_or_default();
        if has_more {
            let half: String = name.chars().take(name.chars().count() / 2).collect();
            let page = self.page(client, Some(half.as_str()), NAMES_MAX);
            names.extend(page.unwrap_or_default().0);
        }
        match nearest(name, &names) {
            Some(meant) => format!("did you mean {}?", escape::value(meant)),
            None => see(self.command),
        }
    }

    /// The first names, and whether more follow. `None` if the request fails.
    fn page(
        &self,
        client: &Client,
        text: Option<&str>,
        limit: usize,
    ) -> Option<(Vec<String>, bool)> {
        let mut query = json!({ "limit": limit.to_string() });
        query[self.search] = json!(text);
        let page: Value = client.query(self.path, &query).ok()?;
        let items = page[self.items].as_array()?.iter();
        let names = items.filter_map(|item| item[self.name].as_str());
        Some((names.map(str::to_owned).collect(), !page["next"].is_null()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_close_name_is_suggested() {
        let names = ["a", "dashboard", "dashboards", "orders"].map(str::to_owned);
        for (typed, meant) in [
            ("dashbord", Some("dashboard")),
            ("odrers", Some("orders")),
            ("ORDERS", Some("orders")),
            ("orders", None),
            ("billing", None),
            ("b", None),
            ("", None),
        ] {
            assert_eq!(nearest(typed, &names), meant, "{typed}");
        }
    }
}
