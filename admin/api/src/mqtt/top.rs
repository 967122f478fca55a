//! The routes that rank devices and MQTT topics by rate.

use serde::Deserialize;

use crate::{
    call::Call,
    query::parsed,
    reply::{Reply, as_json},
};

const LIMIT_DEFAULT: usize = 20;
const WINDOW_MS_DEFAULT: u64 = 500;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TopDevicesQuery {
    window_ms: Option<String>,
    limit: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TopTopicsQuery {
    filter: Option<String>,
    limit: Option<String>,
}

pub(crate) async fn devices(mut call: Call) -> Reply {
    let query: TopDevicesQuery = call.parameters().await?;
    let window_ms = parsed("window_ms", query.window_ms)?.unwrap_or(WINDOW_MS_DEFAULT);
    let limit = parsed("limit", query.limit)?.unwrap_or(LIMIT_DEFAULT);
    let mqtt = call.mqtt()?;
    Ok(as_json(
        &mqtt.admin().busiest_devices(window_ms, limit).await?,
    ))
}

pub(crate) async fn topics(mut call: Call) -> Reply {
    let query: TopTopicsQuery = call.parameters().await?;
    let filter = query.filter.unwrap_or_else(|| "#".to_owned());
    let limit = parsed("limit", query.limit)?.unwrap_or(LIMIT_DEFAULT);
    let operator = call.operator()?;
    let ranking = operator.busiest_mqtt_topics(&call.caller, filter, limit);
    Ok(as_json(&ranking.await?))
}
