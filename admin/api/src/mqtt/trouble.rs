//! The routes that list and count troubled devices.

use mainstem_admin_types::{
    common::Error,
    mqtt::{DeviceState, TroubleSelection},
    name_search::NameSearch,
};
use serde::Deserialize;

use crate::{
    call::Call,
    query::{paging, parsed},
    reply::{Reply, as_json},
};

/// The parameters of `/mqtt/troubled`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TroubledQuery {
    prefix: Option<String>,
    #[serde(default)]
    search: NameSearch,
    state: Option<String>,
    has_session: Option<String>,
    silent_seconds: Option<String>,
    limit: Option<String>,
    cursor: Option<String>,
}

fn trouble_named(name: &str) -> Result<DeviceState, Error> {
    DeviceState::TROUBLES
        .into_iter()
        .find(|state| state.name() == name)
        .ok_or_else(|| {
            let names = DeviceState::TROUBLES.map(DeviceState::name).join(", ");
            Error::Invalid(format!("the state must be one of {names}"))
        })
}

pub(crate) async fn list(mut call: Call) -> Reply {
    let query: TroubledQuery = call.parameters().await?;
    let selection = TroubleSelection {
        prefix: query.prefix.unwrap_or_default(),
        search: query.search,
        state: query.state.as_deref().map(trouble_named).transpose()?,
        has_session: parsed("has_session", query.has_session)?,
        silent_seconds: parsed("silent_seconds", query.silent_seconds)?,
    };
    let has_criteria = selection.state.is_some() || selection.has_session.is_some();
    if selection.silent_seconds.is_some() && has_criteria {
        let text = "silent_seconds cannot be combined with state or has_session";
        return Err(Error::Invalid(text.to_owned()).into());
    }

    let paging = paging(query.limit, query.cursor)?;
    let mqtt = call.mqtt()?;
    let page = mqtt.admin().troubled(&call.caller, &selection, &paging);
    Ok(as_json(&page.await?))
}

pub(crate) async fn summary(call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    Ok(as_json(&mqtt.admin().trouble_summary(&call.caller).await?))
}
