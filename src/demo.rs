//! `mainstem demo` runs a temporary node with a simulated fleet, and removes the node's data at the
//! end.

use std::{io::Write as _, net::Ipv4Addr, process::ExitCode, sync::Arc};

use mainstem::{Node, NodeDeps};
use mainstem_broker::{
    Caller, Protocol, mqtt_api,
    operator_api::{NewTopic, OnInvalid, SchemaFile, SchemaSource, SetSchema},
    security::{
        Acl, AdminError, EntityName, FILTER_PREFIX, NewPassword, Operation, PatternType,
        Permission, QuotaChange, QuotaEntity, QuotaKey, ResourceType,
    },
};
use mainstem_config::Config;
use mainstem_demo::demo::{self, DemoArguments, DemoDirectory, trouble, turbine};
use mainstem_env::Env;
use mainstem_metadata::StoreKind;
use mainstem_process::{escape, settings};
use tokio_util::sync::CancellationToken;

use crate::serve::{self, ServeError, Signals};

pub(crate) fn command(arguments: &DemoArguments) -> ExitCode {
    let mut directory = DemoDirectory::choose();
    let loaded = settings::load(None, arguments.sources(&directory));
    let code = crate::run_process(&loaded, async |env, config, signals| {
        // The directory is created only now that no signal can end the process before the removal.
        let created = directory.create();
        created.map_err(|error| ServeError::DemoDirectory {
            path: directory.path().to_owned(),
            error,
        })?;
        run(env, config, signals, &directory).await
    });
    // The node's threads have ended, so nothing writes to the directory any more.
    let Err(error) = directory.remove() else {
        return code;
    };
    let text = format!("failed to remove {}: {error}", directory.path().display());
    eprintln!("mainstem: {}", escape::line(&text));
    ExitCode::FAILURE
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
async fn add_schema(node: &Node) -> Result<(), mqtt_api::Error> {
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

/// Runs the node and its clients until a signal arrives.
async fn run(
    env: Env,
    mut config: Config,
    mut signals: Signals,
    directory: &DemoDirectory,
) -> Result<(), ServeError> {
    if let Ok(space) = env.fs.space(&config.data_dir) {
        config.fit_to_disk(space.total);
    }
    // The admin API works as without security: it asks for no login, and checks a browser's `Host`.
    let mut admin_config = config.clone();
    admin_config.security.enable = false;
    let deps = NodeDeps::load(env.clone(), Arc::new(config), StoreKind::RocksDb).await?;
    // A signal during the start is handled afterwards, since only a drain closes the node's files.
    let serving = serve::start(deps, &admin_config).await?;
    let stop = CancellationToken::new();
    let shown = async {
        add_rules(&serving.node, directory.password()).await?;
        Box::pin(add_schema(&serving.node)).await?;
        let banner = demo::start(&env, &serving.addresses, directory, stop.clone()).await?;
        // A closed standard output must not stop the demo.
        let _ = write!(std::io::stdout(), "{banner}");
        std::future::pending().await
    };
    let result = tokio::select! {
        biased;
        () = signals.any() => Ok(()),
        failed = shown => failed,
    };
    stop.cancel();
    serving.drain().await;
    result
}
