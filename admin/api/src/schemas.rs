//! The routes under `/schemas`.

use serde::Deserialize;

use super::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Reply, as_json},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OfTopic {
    topic: String,
}

pub(super) async fn list(call: Call) -> Reply {
    let operator = call.operator()?;
    Ok(as_json(&operator.schemas(&call.caller).await?))
}

pub(super) async fn show(call: Call) -> Reply {
    let operator = call.operator()?;
    let OfTopic { topic } = call.query()?;
    Ok(as_json(&operator.schema(&call.caller, &topic).await?))
}

pub(super) async fn set(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let set = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.set_schema(&call.caller, set).await?))
}

pub(super) async fn check(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let check = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&operator.check_schema(&call.caller, check).await?))
}

pub(super) async fn remove(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let OfTopic { topic } = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(
        &operator.remove_schema(&call.caller, &topic).await?,
    ))
}
