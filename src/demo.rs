//! `mainstem demo` runs a temporary node with a simulated fleet, and removes the node's data at the
//! end.

use std::{io::Write as _, net::Ipv4Addr, process::ExitCode};

use mainstem::Node;
use mainstem_admin_types::{
    common::Error,
    operator::{NewTopic, SchemaSource, SetSchema},
};
use mainstem_broker::{
    Caller, Protocol,
    security::{
        Acl, AdminError, EntityName, FILTER_PREFIX, NewPassword, Operation, PatternType,
        Permission, QuotaChange, QuotaEntity, QuotaKey, ResourceType,
    },
};
use mainstem_demo::demo::{self, DemoArguments, DemoDirectory, trouble, turbine};
use mainstem_metadata::schemas::{OnInvalid, SchemaFile};
use tokio_util::sync::CancellationToken;

use crate::{
    serve::{ServeError, Serving},
    temporary::{self, AdminLogin},
};

pub(crate) fn command(arguments: &DemoArguments) -> ExitCode {
    let directory = DemoDirectory::choose();
    let sources = arguments.sources(&directory);
    temporary::run(directory, sources, AdminLogin::Off, run_fleet)
}

/// Fills the node, and runs its clients until this future is dropped.
async fn run_fleet(serving: &Serving, directory: &DemoDirectory) -> Result<(), ServeError> {
    let stop = CancellationToken::new();
    let _stop_clients = stop.clone().drop_guard();
    let node = &serving.node;
    add_rules(node, directory.password()).await?;
    Box::pin(add_schema(node)).await?;
    let banner = demo::start(&node.env, &serving.addresses, directory, stop).await?;
    // A closed standard output must not stop the demo.
    let _ = write!(std::io::stdout(), "{banner}");
    std::future::pending().await
}

/// Adds the users, the ACL and the quota that the demo's troubled devices run into.
async fn add_rules(node: &Node, password: &str) -> Result<(), AdminError> {
    let (Some(security), Some(broker)) = (&node.security, &node.broker) else {
        unreachable!("the demo's settings are those of a broker with security");
    };

    let caller = Caller::anonymous(Protocol::Admin, (Ipv4Addr::LOCALHOST, 0).into(), "");
    for name in [trouble::REJECTED, trouble::WITHHELD] {
        let password = NewPassword::Chosen(password.to_owned());
        let roles = vec!["device".to_owned()];
        security.users().add(&caller, name, password, roles).await?;
    }

    let acl = Acl {
        principal: "Role:device".to_owned(),
        resource: ResourceType::Topic,
        name: format!("{FILTER_PREFIX}{}", trouble::ALLOWED_FILTER),
        pattern: PatternType::Literal,
        host: "*".to_owned(),
        operation: Operation::Read,
        permission: Permission::Allow,
    };
    security
        .authorizer()
        .create_acls(&caller, vec![acl])
        .await?;

    let quota = QuotaChange {
        entity: QuotaEntity {
            user: None,
            client_id: Some(EntityName::Named(trouble::FLOODING.to_owned())),
            ip: None,
        },
        key: QuotaKey::MqttMessageRate,
        value: Some(trouble::FLOODING_QUOTA),
    };
    broker.quotas().alter(&caller, vec![quota]).await
}

/// Creates the topic of the demo's Protobuf device, with its schema.
async fn add_schema(node: &Node) -> Result<(), Error> {
    let Some(operator) = &node.operator else {
        unreachable!("the demo's settings are those of a broker");
    };

    let caller = Caller::anonymous(Protocol::Admin, (Ipv4Addr::LOCALHOST, 0).into(), "");
    let topic = NewTopic {
        name: turbine::TOPIC.to_owned(),
        partitions: Some(1),
        replication_factor: None,
        configs: Default::default(),
    };
    operator.create_topic(&caller, topic).await?;

    let file = SchemaFile {
        name: "turbine.proto".to_owned(),
        text: turbine::SCHEMA.to_owned(),
    };
    let set = SetSchema {
        topic: turbine::TOPIC.to_owned(),
        source: SchemaSource {
            files: vec![file],
            ..SchemaSource::default()
        },
        register: false,
        on_invalid: Some(OnInvalid::DeadLetter),
        frame: None,
        drop_older: false,
    };
    operator.set_schema(&caller, set).await.map(drop)
}
