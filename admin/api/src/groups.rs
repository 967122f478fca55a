//! The routes under `/groups`.

use serde::Deserialize;

use super::{
    call::{Call, LIST_BODY_BYTES_MAX},
    query::{SearchQuery, paging, parsed},
    reply::{Reply, as_json},
};

/// The number of groups that `/groups/lagging` lists unless the caller asks for another.
const LAGGING_DEFAULT: usize = 5;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LaggingQuery {
    limit: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OfGroup {
    id: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PageOfGroup {
    id: String,
    limit: Option<String>,
    cursor: Option<String>,
}

pub(super) async fn list(mut call: Call) -> Reply {
    let query: SearchQuery = call.parameters().await?;
    let operator = call.operator()?;
    let paging = paging(query.limit, query.cursor)?;
    let page = operator.groups(&call.caller, &query.search, &paging);
    Ok(as_json(&page.await?))
}

pub(super) async fn lagging(call: Call) -> Reply {
    let LaggingQuery { limit } = call.query()?;
    let limit = parsed("limit", limit)?.unwrap_or(LAGGING_DEFAULT);
    let operator = call.operator()?;
    let lagging = operator.lagging_groups(&call.caller, limit);
    Ok(as_json(&lagging.await?))
}

pub(super) async fn show(mut call: Call) -> Reply {
    let OfGroup { id } = call.parameters().await?;
    let operator = call.operator()?;
    Ok(as_json(&operator.group(&call.caller, &id).await?))
}

pub(super) async fn members(mut call: Call) -> Reply {
    let query: PageOfGroup = call.parameters().await?;
    let operator = call.operator()?;
    let paging = paging(query.limit, query.cursor)?;
    let page = operator.members(&call.caller, &query.id, &paging);
    Ok(as_json(&page.await?))
}

pub(super) async fn offsets(mut call: Call) -> Reply {
    let query: PageOfGroup = call.parameters().await?;
    let operator = call.operator()?;
    let paging = paging(query.limit, query.cursor)?;
    let page = operator.offsets(&call.caller, &query.id, &paging);
    Ok(as_json(&page.await?))
}

pub(super) async fn reset(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let reset = call.json(LIST_BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.reset_group(&call.caller, reset).await?))
}
