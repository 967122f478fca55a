//! DescribeConfigs, AlterConfigs, IncrementalAlterConfigs and ListConfigResources.

use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, DescribeConfigsRequest, DescribeConfigsResponse,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse, ListConfigResourcesRequest,
    ListConfigResourcesResponse, alter_configs_request, alter_configs_response,
    describe_configs_request::DescribeConfigsResource,
    describe_configs_response::{
        DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
    },
    incremental_alter_configs_request::AlterConfigsResource,
    incremental_alter_configs_response as incremental_response, list_config_resources_response,
};
use mainstem_broker_kafka::{
    AlterOp, ConfigEntry, ConfigResource, ErrorCode, TopicError, security::Resource,
};

use super::{error_fields, invalid, message, owned, repeated, text};
use crate::context::Call;

/// Topics, as a resource type.
const RESOURCE_TOPIC: i8 = 2;
/// Brokers, as a resource type.
const RESOURCE_BROKER: i8 = 4;
/// The loggers of a broker, as a resource type.
const RESOURCE_BROKER_LOGGER: i8 = 8;
/// Subscriptions to client metrics (KIP-714), as a resource type.
const RESOURCE_CLIENT_METRICS: i8 = 16;
/// Groups, as a resource type.
const RESOURCE_GROUP: i8 = 32;
/// The resource types that ListConfigResources accepts.
const LISTED_TYPES: [i8; 5] = [
    RESOURCE_TOPIC,
    RESOURCE_BROKER_LOGGER,
    RESOURCE_BROKER,
    RESOURCE_CLIENT_METRICS,
    RESOURCE_GROUP,
];

/// A change of one config.
type Change = (String, AlterOp, Option<String>);

/// Describes every config of each resource, with the source of each value.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let synonyms = request.include_synonyms;
    let documentation = request.include_documentation;
    let results = request.resources.into_iter().map(|asked| {
        let entries = described(call, &asked);
        let response = DescribeConfigsResult::default()
            .with_resource_type(asked.resource_type)
            .with_resource_name(asked.resource_name);
        match entries {
            Ok(entries) => {
                let configs = entries
                    .into_iter()
                    .map(|entry| config(entry, synonyms, documentation));
                response.with_configs(configs.collect())
            }
            Err(error) => response
                .with_error_code(call.code_of(&error))
                .with_error_message(Some(message(error.message))),
        }
    });
    DescribeConfigsResponse::default().with_results(results.collect())
}

fn described(
    call: &Call<'_>,
    asked: &DescribeConfigsResource,
) -> Result<Vec<ConfigEntry>, TopicError> {
    let resource = resource(call, asked.resource_type, &asked.resource_name)?;
    let keys: Option<Vec<String>> = asked
        .configuration_keys
        .as_ref()
        // As in Kafka, an empty list of keys means all keys.
        .filter(|keys| !keys.is_empty())
        .map(|keys| keys.iter().map(owned).collect());
    call.broker()
        .describe_configs(call.caller, &resource, keys.as_deref())
}

fn config(
    entry: ConfigEntry,
    with_synonyms: bool,
    with_documentation: bool,
) -> DescribeConfigsResourceResult {
    let sensitive = entry.sensitive;
    let shown = |value: Option<String>| if sensitive { None } else { value.map(text) };

    let mut result = DescribeConfigsResourceResult::default()
        .with_name(text(entry.name))
        .with_value(shown(entry.value))
        .with_read_only(entry.read_only)
        .with_config_source(entry.source as i8)
        .with_is_sensitive(sensitive)
        .with_config_type(entry.kind);
    if with_synonyms {
        let synonyms = entry.synonyms.into_iter().map(|(name, value, source)| {
            DescribeConfigsSynonym::default()
                .with_name(text(name))
                .with_value(shown(value))
                .with_source(source as i8)
        });
        result.synonyms = synonyms.collect();
    }
    result.documentation = with_documentation.then(|| text(entry.doc));
    result
}

/// Changes some configs and leaves the others (KIP-339).
pub(crate) async fn alter_incrementally(
    call: &Call<'_>,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let mut responses = Vec::with_capacity(request.resources.len());
    let twice = repeated(
        request
            .resources
            .iter()
            .map(|asked| (asked.resource_type, asked.resource_name.clone())),
    );
    for asked in request.resources {
        let result = if twice.contains(&(asked.resource_type, asked.resource_name.clone())) {
            Err(duplicate_resource())
        } else {
            alter_one(call, &asked, request.validate_only).await
        };
        let (code, message) = error_fields(call, result.as_ref().err());
        responses.push(
            incremental_response::AlterConfigsResourceResponse::default()
                .with_error_code(code)
                .with_error_message(message)
                .with_resource_type(asked.resource_type)
                .with_resource_name(asked.resource_name),
        );
    }
    IncrementalAlterConfigsResponse::default().with_responses(responses)
}

async fn alter_one(
    call: &Call<'_>,
    asked: &AlterConfigsResource,
    validate_only: bool,
) -> Result<(), TopicError> {
    let resource = resource(call, asked.resource_type, &asked.resource_name)?;
    let changes: Result<Vec<Change>, TopicError> = asked
        .configs
        .iter()
        .map(|config| {
            let op = operation(config.config_operation)?;
            Ok((owned(&config.name), op, config.value.as_ref().map(owned)))
        })
        .collect();
    call.broker()
        .alter_configs(call.caller, &resource, changes?, validate_only)
        .await
}

fn operation(number: i8) -> Result<AlterOp, TopicError> {
    match number {
        0 => Ok(AlterOp::Set),
        1 => Ok(AlterOp::Delete),
        2 => Ok(AlterOp::Append),
        3 => Ok(AlterOp::Subtract),
        other => Err(invalid(format!("unknown config operation {other}"))),
    }
}

/// Replaces all configs of each resource, so a config that is not named reverts to its default. Old
/// clients know no other way.
pub(crate) async fn alter(call: &Call<'_>, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let mut responses = Vec::with_capacity(request.resources.len());
    let twice = repeated(
        request
            .resources
            .iter()
            .map(|asked| (asked.resource_type, asked.resource_name.clone())),
    );
    for asked in request.resources {
        let result = if twice.contains(&(asked.resource_type, asked.resource_name.clone())) {
            Err(duplicate_resource())
        } else {
            replace(call, &asked, request.validate_only).await
        };
        let (code, message) = error_fields(call, result.as_ref().err());
        responses.push(
            alter_configs_response::AlterConfigsResourceResponse::default()
                .with_error_code(code)
                .with_error_message(message)
                .with_resource_type(asked.resource_type)
                .with_resource_name(asked.resource_name),
        );
    }
    AlterConfigsResponse::default().with_responses(responses)
}

async fn replace(
    call: &Call<'_>,
    asked: &alter_configs_request::AlterConfigsResource,
    validate_only: bool,
) -> Result<(), TopicError> {
    let resource = resource(call, asked.resource_type, &asked.resource_name)?;
    let configs = asked
        .configs
        .iter()
        .map(|config| (owned(&config.name), config.value.as_ref().map(owned)));
    call.broker()
        .replace_configs(call.caller, &resource, configs.collect(), validate_only)
        .await
}

/// Names the resources that have configs (KIP-1142).
pub(crate) async fn list_resources(
    call: &Call<'_>,
    request: ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    let response = ListConfigResourcesResponse::default();
    if let Err(code) = call.authorize(Resource::Cluster) {
        return response.with_error_code(call.code(code));
    }

    let asked = match call.version {
        0 => vec![RESOURCE_CLIENT_METRICS],
        _ => request.resource_types,
    };
    if !asked.iter().all(|kind| LISTED_TYPES.contains(kind)) {
        return response.with_error_code(call.code(ErrorCode::UnsupportedVersion));
    }

    let kinds = LISTED_TYPES
        .into_iter()
        .filter(|kind| asked.is_empty() || asked.contains(kind));
    let resources = kinds.flat_map(|kind| {
        resource_names(call, kind).into_iter().map(move |name| {
            list_config_resources_response::ConfigResource::default()
                .with_resource_type(kind)
                .with_resource_name(text(name))
        })
    });
    response.with_config_resources(resources.collect())
}

fn resource_names(call: &Call<'_>, kind: i8) -> Vec<String> {
    match kind {
        RESOURCE_TOPIC => call.broker().image().topics.keys().cloned().collect(),
        RESOURCE_BROKER | RESOURCE_BROKER_LOGGER => {
            let brokers = call.cluster().brokers;
            brokers
                .iter()
                .map(|broker| broker.id.0.to_string())
                .collect()
        }
        RESOURCE_GROUP => call
            .broker()
            .image()
            .group_configs
            .keys()
            .cloned()
            .collect(),
        _ => Vec::new(),
    }
}

/// Resolves a resource, and checks that the caller may describe or alter the resource's configs.
fn resource(call: &Call<'_>, kind: i8, name: &str) -> Result<ConfigResource, TopicError> {
    let authorized = |resource: ConfigResource| {
        call.authorize(resource.governing())?;
        Ok(resource)
    };
    let owned = name.to_owned();
    match kind {
        RESOURCE_TOPIC => authorized(ConfigResource::Topic(owned)),
        RESOURCE_BROKER => authorized(ConfigResource::Broker(owned)),
        RESOURCE_BROKER_LOGGER => authorized(ConfigResource::BrokerLogger(owned)),
        RESOURCE_GROUP => authorized(ConfigResource::Group(owned)),
        other => Err(invalid(format!(
            "unsupported config resource type {other}: expected topic ({RESOURCE_TOPIC}), \
             broker ({RESOURCE_BROKER}), broker logger ({RESOURCE_BROKER_LOGGER}) or group \
             ({RESOURCE_GROUP})"
        ))),
    }
}

fn duplicate_resource() -> TopicError {
    invalid("each resource must appear at most once")
}
