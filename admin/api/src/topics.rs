//! The routes under `/topics`.

use mainstem_admin_types::operator::NewTopic;
use serde::{Deserialize, Serialize};

use super::{
    call::{BODY_BYTES_MAX, Call},
    query::{paging, parsed},
    reply::{Rejection, Reply, as_json},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ListQuery {
    search: Option<String>,
    internal: Option<String>,
    rates: Option<String>,
    limit: Option<String>,
    cursor: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct OfTopic {
    name: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PartitionsQuery {
    name: String,
    limit: Option<String>,
    cursor: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SegmentsQuery {
    name: String,
    partition: Option<String>,
    limit: Option<String>,
    cursor: Option<String>,
}

pub(super) async fn list(mut call: Call) -> Reply {
    let query: ListQuery = call.parameters().await?;
    let operator = call.operator()?;
    let paging = paging(query.limit, query.cursor)?;
    let with_internal = parsed("internal", query.internal)?.unwrap_or(false);
    let search = query.search.unwrap_or_default();
    let with_rates = parsed("rates", query.rates)?.unwrap_or(false);

    let page = operator
        .topics(&call.caller, &search, with_internal, &paging)
        .await?;
    Ok(if with_rates {
        as_json(&operator.with_rates(page).await)
    } else {
        as_json(&page)
    })
}

pub(super) async fn show(mut call: Call) -> Reply {
    let OfTopic { name } = call.parameters().await?;
    let operator = call.operator()?;
    Ok(as_json(&operator.topic(&call.caller, &name).await?))
}

pub(super) async fn rates(mut call: Call) -> Reply {
    let OfTopic { name } = call.parameters().await?;
    let operator = call.operator()?;
    Ok(as_json(&operator.rates(&call.caller, &name).await?))
}

pub(super) async fn partitions(mut call: Call) -> Reply {
    let query: PartitionsQuery = call.parameters().await?;
    let operator = call.operator()?;
    let paging = paging(query.limit, query.cursor)?;
    let page = operator.partitions(&call.caller, &query.name, &paging);
    Ok(as_json(&page.await?))
}

pub(super) async fn segments(mut call: Call) -> Reply {
    let query: SegmentsQuery = call.parameters().await?;
    let operator = call.operator()?;
    let paging = paging(query.limit, query.cursor)?;
    let missing = || Rejection::Invalid("invalid query: missing field `partition`".to_owned());
    let partition = parsed("partition", query.partition)?.ok_or_else(missing)?;
    let page = operator.segments(&call.caller, &query.name, partition, &paging);
    Ok(as_json(&page.await?))
}

pub(super) async fn create(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let new: NewTopic = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.create_topic(&call.caller, new).await?))
}

pub(super) async fn delete(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let topic: OfTopic = call.json(BODY_BYTES_MAX).await?;
    operator.delete_topic(&call.caller, &topic.name).await?;
    Ok(as_json(&topic))
}
