//! FindCoordinator, DescribeCluster and UnregisterBroker.

use kafka_protocol::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, UnregisterBrokerRequest, UnregisterBrokerResponse,
    describe_cluster_response::DescribeClusterBroker, find_coordinator_response::Coordinator,
};
use mainstem_broker_kafka::{ErrorCode, security::Resource};
use mainstem_record as record;

use super::text;
use crate::context::Call;

/// The coordinator of consumer groups, as a key type.
const KEY_TYPE_GROUP: i8 = 0;
/// The coordinator of transactions, as a key type.
const KEY_TYPE_TRANSACTION: i8 = 1;
/// The first version that asks for many keys at once (KIP-699).
const BATCHED_FROM: i16 = 4;
/// The first version of DescribeCluster that may ask for brokers without a session (KIP-1073).
const FENCED_FROM: i16 = 2;
/// Brokers, as an endpoint type (KIP-919).
const ENDPOINT_BROKERS: i8 = 1;
/// Controllers, as an endpoint type.
const ENDPOINT_CONTROLLERS: i8 = 2;

/// The result of looking up the coordinator of a key.
struct Found {
    code: ErrorCode,
    message: Option<String>,
    node: i32,
    host: String,
    port: i32,
}

/// Names the coordinator of each key.
pub(crate) async fn find_coordinator(
    call: &Call<'_>,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    if call.version >= BATCHED_FROM {
        let mut coordinators = Vec::with_capacity(request.coordinator_keys.len());
        for key in request.coordinator_keys {
            let found = find(call, request.key_type, &key).await;
            let coordinator = Coordinator::default()
                // The key is not copied, because the response does not outlive the request's frame.
                .with_key(key)
                .with_node_id(BrokerId(found.node))
                .with_host(text(found.host))
                .with_port(found.port)
                .with_error_code(call.code(found.code))
                .with_error_message(found.message.map(text));
            coordinators.push(coordinator);
        }
        return FindCoordinatorResponse::default().with_coordinators(coordinators);
    }
    let found = find(call, request.key_type, &request.key).await;
    FindCoordinatorResponse::default()
        .with_error_code(call.code(found.code))
        .with_error_message(found.message.map(text))
        .with_node_id(BrokerId(found.node))
        .with_host(text(found.host))
        .with_port(found.port)
}

async fn find(call: &Call<'_>, key_type: i8, key: &str) -> Found {
    let rejected = |code: ErrorCode, message: &str| Found {
        code,
        message: Some(message.to_owned()),
        node: -1,
        host: String::new(),
        port: -1,
    };

    let groups = call.broker().groups();
    let transactions = call.broker().transactions();
    let coordinator = match key_type {
        KEY_TYPE_GROUP => {
            let authorized = call.authorize(Resource::Group(key));
            authorized.and_then(|()| groups.coordinator_of(key))
        }
        KEY_TYPE_TRANSACTION => match call.authorize(Resource::TransactionalId(key)) {
            Ok(()) => transactions.coordinator_of(key).await,
            Err(code) => Err(code),
        },
        _ => return rejected(ErrorCode::InvalidRequest, "unknown coordinator key type"),
    };

    let reached = coordinator.and_then(|id| {
        let endpoint = match call.view() {
            Some(view) => view.coordinator(key).cloned(),
            None => call.broker().endpoint(call.listener, id),
        };
        endpoint.ok_or(ErrorCode::CoordinatorNotAvailable)
    });
    match reached {
        Ok(broker) => Found {
            code: ErrorCode::None,
            message: None,
            node: broker.id.0,
            host: broker.host,
            port: i32::from(broker.port),
        },
        Err(code) => rejected(code, code.text()),
    }
}

/// Describes the brokers of the cluster.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let rejection = match request.endpoint_type {
        ENDPOINT_BROKERS => None,
        ENDPOINT_CONTROLLERS => Some(ErrorCode::MismatchedEndpointType),
        _ => Some(ErrorCode::UnsupportedEndpointType),
    };
    if let Some(code) = rejection {
        return DescribeClusterResponse::default()
            .with_error_code(call.code(code))
            .with_error_message(Some(text(code.text())));
    }

    let cluster = call.cluster();
    let with_fenced = call.version >= FENCED_FROM && request.include_fenced_brokers;
    let brokers = cluster
        .brokers
        .into_iter()
        .filter(|broker| with_fenced || !broker.fenced)
        .map(|broker| {
            DescribeClusterBroker::default()
                .with_broker_id(BrokerId(broker.id.0))
                .with_host(text(broker.host))
                .with_port(i32::from(broker.port))
                .with_rack(broker.rack.map(text))
                .with_is_fenced(broker.fenced)
        });

    let mut response = DescribeClusterResponse::default()
        .with_cluster_id(text(cluster.cluster_id))
        .with_controller_id(BrokerId(cluster.controller.0))
        .with_brokers(brokers.collect());
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = call.authorized_operations(Resource::Cluster);
    }
    response
}

/// Unregisters a broker that is permanently gone.
pub(crate) async fn unregister(
    call: &Call<'_>,
    request: UnregisterBrokerRequest,
) -> UnregisterBrokerResponse {
    let id = record::BrokerId(request.broker_id.0);
    let response = UnregisterBrokerResponse::default();
    match call.broker().unregister(call.caller, id).await {
        Ok(()) => response,
        Err(error) => response
            .with_error_code(call.code_of(&error))
            .with_error_message(Some(text(error.message))),
    }
}
