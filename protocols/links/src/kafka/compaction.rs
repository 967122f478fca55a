//! Keeps a retried record from replacing a newer one of its key in a compacted topic.
//!
//! Later records pass one that is too large or invalid, and Kafka's compaction keeps whichever came last.

use kafka_protocol::{
    messages::{DescribeConfigsRequest, describe_configs_request::DescribeConfigsResource},
    protocol::StrBytes,
};

use super::{accepted, connection::Connection};
use crate::{failure::Failure, remote::Remote};

/// The reason for which an outdated record stays set aside.
pub(super) const WOULD_REPLACE: &str = "its topic is compacted, and may have a newer record of its key; \
    delete it with `link skip`";

/// Kafka's code for the resource type of topics.
const TOPIC_RESOURCE: i8 = 2;
const POLICY: &str = "cleanup.policy";

/// Returns the reason for which outdated records must not be sent to a topic of the remote at `address`.
pub(super) async fn obstacle(remote: &Remote, address: &str, topic: &str) -> Option<String> {
    match is_compacted(remote, address, topic).await {
        Ok(false) => None,
        Ok(true) => Some(WOULD_REPLACE.to_owned()),
        Err(Failure { reason, .. }) => Some(format!(
            "a newer record of its key may have been sent, so the link needs DescribeConfigs to see that \
             the topic is not compacted: {reason}"
        )),
    }
}

async fn is_compacted(remote: &Remote, address: &str, topic: &str) -> Result<bool, Failure> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(TOPIC_RESOURCE)
        .with_resource_name(StrBytes::from_string(topic.to_owned()))
        .with_configuration_keys(Some(vec![StrBytes::from_static_str(POLICY)]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);

    // The session's connections may have requests in flight.
    let mut connection = Connection::open(remote, address).await?;
    let response = connection.call(&request).await?;

    let unanswered = || Failure::retry("the remote does not show it");
    let result = response.results.first().ok_or_else(unanswered)?;
    accepted(&POLICY, result.error_code, result.error_message.as_ref())?;

    let mut configs = result.configs.iter();
    let policy = configs.find(|config| config.name.as_str() == POLICY);
    let value = policy.and_then(|config| config.value.as_ref());
    Ok(value.ok_or_else(unanswered)?.contains("compact"))
}
