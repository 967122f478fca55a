//! The routes that change configs, partitions, records and groups, and those that show broker
//! configs, group configs, reassignments and open transactions.

use mainstem_admin_types::operator::GrowTopic;
use serde::Deserialize;

use super::{
    call::{BODY_BYTES_MAX, Call},
    query::{paging, parsed},
    reply::{Reply, as_json},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigsQuery {
    node: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReassignmentsQuery {
    name: String,
    limit: Option<String>,
    cursor: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GroupQuery {
    id: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TransactionsQuery {
    limit: Option<String>,
    cursor: Option<String>,
}

pub(super) async fn alter_topic(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let alter = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.alter_topic(&call.caller, alter).await?))
}

pub(super) async fn grow_topic(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let grow: GrowTopic = call.json(BODY_BYTES_MAX).await?;
    operator.grow_topic(&call.caller, &grow).await?;
    Ok(as_json(&grow))
}

pub(super) async fn reassign(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let reassign = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.reassign(&call.caller, reassign).await?))
}

pub(super) async fn reassignments(mut call: Call) -> Reply {
    let query: ReassignmentsQuery = call.parameters().await?;
    let operator = call.operator()?;
    let paging = paging(query.limit, query.cursor)?;
    let page = operator.reassignments(&call.caller, &query.name, &paging);
    Ok(as_json(&page.await?))
}

pub(super) async fn delete_records(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let delete = call.json(BODY_BYTES_MAX).await?;
    let deleted = operator.delete_records(&call.caller, delete);
    Ok(as_json(&deleted.await?))
}

pub(super) async fn delete_group(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let delete = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.delete_group(&call.caller, delete).await?))
}

pub(super) async fn delete_offsets(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let delete = call.json(BODY_BYTES_MAX).await?;
    let deleted = operator.delete_offsets(&call.caller, delete);
    Ok(as_json(&deleted.await?))
}

pub(super) async fn broker_configs(mut call: Call) -> Reply {
    let ConfigsQuery { node } = call.parameters().await?;
    let operator = call.operator()?;
    let node = parsed("node", node)?;
    Ok(as_json(&operator.broker_configs(&call.caller, node).await?))
}

pub(super) async fn alter_brokers(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let alter = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.alter_brokers(&call.caller, alter).await?))
}

pub(super) async fn group_configs(mut call: Call) -> Reply {
    let GroupQuery { id } = call.parameters().await?;
    let operator = call.operator()?;
    Ok(as_json(&operator.group_configs(&call.caller, &id).await?))
}

pub(super) async fn alter_group(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let alter = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.alter_group(&call.caller, alter).await?))
}

pub(super) async fn elect(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let elect = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.elect(&call.caller, elect).await?))
}

pub(super) async fn transactions(mut call: Call) -> Reply {
    let query: TransactionsQuery = call.parameters().await?;
    let operator = call.operator()?;
    let paging = paging(query.limit, query.cursor)?;
    Ok(as_json(
        &operator.transactions(&call.caller, &paging).await?,
    ))
}
