//! The route that lists shared subscriptions with their lag.

use serde::Deserialize;

use crate::{
    call::Call,
    query::paging,
    reply::{Reply, as_json},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SharedQuery {
    topic: Option<String>,
    limit: Option<String>,
    cursor: Option<String>,
}

pub(crate) async fn list(mut call: Call) -> Reply {
    let query: SharedQuery = call.parameters().await?;
    let paging = paging(query.limit, query.cursor)?;
    let mqtt = call.mqtt()?;
    let page = mqtt
        .admin()
        .shared_subscriptions(&call.caller, query.topic.as_deref(), &paging);
    Ok(as_json(&page.await?))
}
