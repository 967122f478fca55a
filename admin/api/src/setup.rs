//! The routes under `/setup`, which `export`, `diff` and `apply` call.

use serde::{Deserialize, Serialize};

use super::{
    call::{BODY_BYTES_MAX, Call, LIST_BODY_BYTES_MAX},
    reply::{Reply, as_json},
};

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Empty {}

pub(super) async fn read(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let Empty {} = call.json(BODY_BYTES_MAX).await?;
    let setup = operator.stored_setup(&call.caller).await?;
    call.blocking(move || as_json(&setup)).await
}

pub(super) async fn topic(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let topic = call.json(BODY_BYTES_MAX).await?;
    operator.declare_topic(&call.caller, topic).await?;
    Ok(as_json(&Empty {}))
}

pub(super) async fn schema(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let schema = call.json(LIST_BODY_BYTES_MAX).await?;
    Ok(as_json(
        &operator.declare_schema(&call.caller, schema).await?,
    ))
}

pub(super) async fn sync(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let Empty {} = call.json(BODY_BYTES_MAX).await?;
    operator.sync_nodes(&call.caller).await?;
    Ok(as_json(&Empty {}))
}
