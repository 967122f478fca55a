//! The routes that list and cancel delayed messages.

use mainstem_admin_types::{
    common::Error,
    mqtt::requests::{CancelDelayed, RetainedQuery},
};

use crate::{
    call::{BODY_BYTES_MAX, Call},
    query::paging,
    reply::{Reply, as_json},
};

pub(crate) async fn list(mut call: Call) -> Reply {
    let query: RetainedQuery = call.parameters().await?;
    let mqtt = call.mqtt()?;
    let paging = paging(query.limit, query.cursor)?;
    let page = mqtt
        .admin()
        .delayed(&call.caller, query.filter.as_deref(), &paging);
    Ok(as_json(&page.await?))
}

pub(crate) async fn cancel(mut call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    let CancelDelayed { id, filter } = call.json(BODY_BYTES_MAX).await?;
    let admin = mqtt.admin();
    let caller = &call.caller;
    let done = match (id, filter) {
        (Some(id), None) => admin.cancel_delayed(caller, &id).await,
        (None, Some(filter)) => admin.cancel_delayed_matching(caller, &filter).await,
        _ => Err(Error::Invalid("give either `id` or `filter`".to_owned())),
    };
    Ok(as_json(&done?))
}
