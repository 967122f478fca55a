//! The routes that kick, rebalance, delete, publish, and start or stop a trace.

use mainstem_admin_types::{
    common::Error,
    mqtt::{
        Message, PublishReport, TRACE_SECONDS_DEFAULT,
        payloads::NewMessage,
        requests::{DeleteMatching, OfClient, OfTopic, OfTrace, StartTrace},
    },
};
use mainstem_broker::security::Operation;
use serde::Deserialize;

use crate::{
    call::{BODY_BYTES_MAX, Call},
    mqtt::payloads,
    query::parsed,
    reply::{Rejection, Reply, as_json},
};

/// The parameters of a publish. The count is optional, because it visits every session.
#[derive(Deserialize)]
struct PublishQuery {
    recipients: Option<String>,
}

pub(crate) async fn kick(mut call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    let OfClient { client_id } = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&mqtt.admin().kick(&call.caller, &client_id).await?))
}

pub(crate) async fn rebalance(mut call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    let step = call.json(BODY_BYTES_MAX).await?;
    Ok(as_json(&mqtt.admin().rebalance(&call.caller, step).await?))
}

pub(crate) async fn delete_session(mut call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    let OfClient { client_id } = call.json(BODY_BYTES_MAX).await?;
    let ended = mqtt.admin().delete_session(&call.caller, &client_id);
    Ok(as_json(&ended.await?))
}

pub(crate) async fn delete_retained(mut call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    let OfTopic { topic } = call.json(BODY_BYTES_MAX).await?;
    mqtt.admin().delete_retained(&call.caller, &topic).await?;
    Ok(as_json(&OfTopic { topic }))
}

pub(crate) async fn delete_retained_matching(mut call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    let DeleteMatching {
        filter,
        dry_run,
        plan,
    } = call.json(BODY_BYTES_MAX).await?;

    let admin = mqtt.admin();
    let deletion = match (dry_run, &plan) {
        (true, None) => admin.plan_retained_deletion(&call.caller, &filter),
        (false, Some(plan)) => admin.delete_retained_matching(&call.caller, &filter, plan),
        _ => {
            let text = "give either `dry_run`, or the `plan` that a dry run has returned";
            return Err(Rejection::Invalid(text.to_owned()));
        }
    };
    Ok(as_json(&deletion.await?))
}

pub(crate) async fn publish(mut call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    let message: NewMessage = call.published(1).await?;
    let message = payloads::encode(message, &call).await?;
    check_response_topic(&call, &message)?;

    let query: PublishQuery = call.query()?;
    let wants_count = parsed("recipients", query.recipients)?.unwrap_or(false);
    // The count comes first, because a device may disconnect as soon as it has its command.
    let recipients = if wants_count && call.is_allowed_on_cluster(Operation::Describe)? {
        Some(mqtt.admin().recipients(&call.caller, &message).await?)
    } else {
        None
    };

    let published = mqtt.admin().publish(&call.caller, message).await?;
    // The count does not know that an invalid message may reach nobody.
    let recipients = if published.warning.is_none() {
        recipients
    } else {
        None
    };
    Ok(as_json(&PublishReport {
        published,
        recipients,
    }))
}

/// Keeps a device with a token from directing a backend's reply at another device. Over MQTT, the
/// mount point is added to the response topic.
fn check_response_topic(call: &Call, message: &Message) -> Result<(), Rejection> {
    let prefix = call.grant().and_then(|grant| grant.token_prefix.as_deref());
    let (Some(prefix), Some(response_topic)) = (prefix, &message.properties.response_topic) else {
        return Ok(());
    };

    // The prefix of a delayed publish follows its delay.
    let is_of_device = message.topic.contains(prefix);
    if !is_of_device || response_topic.starts_with(prefix) {
        return Ok(());
    }

    match call
        .mqtt()?
        .admin()
        .destination(&call.caller, response_topic)
    {
        Err(Error::Denied(_)) => {
            let text = format!("the response topic must begin with the mount point '{prefix}'");
            Err(Error::Denied(text).into())
        }
        _ => Ok(()),
    }
}

pub(crate) async fn start_trace(mut call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    let StartTrace { client_id, seconds } = call.json(BODY_BYTES_MAX).await?;
    let seconds = seconds.unwrap_or(TRACE_SECONDS_DEFAULT);
    let trace = mqtt.admin().start_trace(&call.caller, &client_id, seconds);
    Ok(as_json(&trace.await?))
}

pub(crate) async fn stop_trace(mut call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    let trace: OfTrace = call.json(BODY_BYTES_MAX).await?;
    mqtt.admin().stop_trace(&trace.id).await?;
    Ok(as_json(&trace))
}
