//! The handlers under `/links`, and their bodies.

use mainstem_links::{AddOptions, LinkSpec, Links};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Rejection, Reply, as_json},
};

/// The body of `/links/add`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddLink {
    pub name: String,
    pub options: LinkSpec,
    #[serde(default)]
    pub paused: bool,
    /// Whether to test the connection first. True by default.
    pub check: Option<bool>,
}

/// The body of `/links/alter`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterLink {
    pub name: String,
    /// The options that change. Null restores the default.
    pub options: Map<String, Value>,
    pub check: Option<bool>,
}

/// The body of `/links/skip`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SkipLink {
    pub name: String,
    /// The topic whose first set-aside message is deleted. `None` passes the blocked record.
    pub topic: Option<String>,
    /// True to delete all set-aside messages of `topic`.
    #[serde(default)]
    pub all: bool,
}

/// The body of `/links/retry`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetryLink {
    pub name: String,
    /// The topic whose set-aside messages are sent. `None` stands for all topics.
    pub topic: Option<String>,
}

/// The body of `/links/rewind`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RewindLink {
    pub name: String,
    /// The time from which the records are sent again, in milliseconds since the Unix epoch.
    pub to_ms: i64,
    #[serde(default)]
    pub dry_run: bool,
}

/// The body or query of the other routes of one link.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkName {
    pub name: String,
}

fn links(call: &Call) -> Result<Links, Rejection> {
    let links = call.admin().node()?.links.clone();
    links.ok_or(Rejection::NotBroker)
}

pub(super) async fn list(call: Call) -> Reply {
    let links = links(&call)?;
    let shown: Vec<_> = links
        .list()
        .await
        .into_iter()
        .map(|link| links.shown_to(&call.caller, link))
        .collect();
    Ok(as_json(&shown))
}

pub(super) async fn show(call: Call) -> Reply {
    let links = links(&call)?;
    let LinkName { name } = call.query()?;
    Ok(as_json(
        &links.shown_to(&call.caller, links.show(&name).await?),
    ))
}

pub(super) async fn sites(call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    Ok(as_json(&mqtt.admin().sites(&call.caller).await))
}

pub(super) async fn add(mut call: Call) -> Reply {
    let links = links(&call)?;
    let body: AddLink = call.json(BODY_BYTES_MAX).await?;
    let options = AddOptions {
        paused: body.paused,
        check: body.check.unwrap_or(true),
    };
    let added = links.add(&call.caller, &body.name, body.options, options);
    Ok(as_json(&links.shown_to(&call.caller, added.await?)))
}

pub(super) async fn alter(mut call: Call) -> Reply {
    let links = links(&call)?;
    let body: AlterLink = call.json(BODY_BYTES_MAX).await?;
    let check = body.check.unwrap_or(true);
    let altered = links.alter(&call.caller, &body.name, body.options, check);
    Ok(as_json(&links.shown_to(&call.caller, altered.await?)))
}

pub(super) async fn set_paused(mut call: Call, paused: bool) -> Reply {
    let links = links(&call)?;
    let LinkName { name } = call.json(BODY_BYTES_MAX).await?;
    let changed = links.set_paused(&call.caller, &name, paused);
    Ok(as_json(&links.shown_to(&call.caller, changed.await?)))
}

pub(super) async fn skip(mut call: Call) -> Reply {
    let links = links(&call)?;
    let SkipLink { name, topic, all } = call.json(BODY_BYTES_MAX).await?;
    let skipped = match topic {
        Some(topic) => links.skip_set_aside(&call.caller, &name, topic, all),
        None if all => return Err(Rejection::Invalid("`all` needs `topic`".to_owned())),
        None => links.skip(&call.caller, &name),
    };
    Ok(as_json(&links.shown_to(&call.caller, skipped.await?)))
}

pub(super) async fn retry(mut call: Call) -> Reply {
    let links = links(&call)?;
    let RetryLink { name, topic } = call.json(BODY_BYTES_MAX).await?;
    let retried = links.retry(&call.caller, &name, topic);
    Ok(as_json(&links.shown_to(&call.caller, retried.await?)))
}

pub(super) async fn rewind(mut call: Call) -> Reply {
    let links = links(&call)?;
    let body: RewindLink = call.json(BODY_BYTES_MAX).await?;
    let rewound = links.rewind(&call.caller, &body.name, body.to_ms, body.dry_run);
    Ok(as_json(&rewound.await?))
}

pub(super) async fn remove(mut call: Call) -> Reply {
    let links = links(&call)?;
    let body: LinkName = call.json(BODY_BYTES_MAX).await?;
    links.remove(&call.caller, &body.name).await?;
    Ok(as_json(&body))
}
