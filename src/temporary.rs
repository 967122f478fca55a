//! Runs a node whose data is removed at the end: the node of `mainstem serve --temporary`, and that
//! of the demo.

use std::{io::Write as _, process::ExitCode, sync::Arc, time::Duration};

use mainstem::NodeDeps;
use mainstem_cli::TemporaryNode;
use mainstem_config::Sources;
use mainstem_demo::demo::DemoDirectory;
use mainstem_metadata::StoreKind;
use mainstem_process::{banner, escape, settings};

use crate::serve::{self, ServeError, Serving};

/// The interval between checks of a node that still loads its internal topics.
const READINESS_INTERVAL: Duration = Duration::from_millis(10);

/// The login that the admin API of a temporary node asks for.
#[derive(PartialEq)]
pub(crate) enum AdminLogin {
    AsConfigured,
    /// The admin API works as without security: it asks for no login, and checks a browser's `Host`.
    Off,
}

pub(crate) fn command(arguments: TemporaryNode) -> ExitCode {
    let directory = DemoDirectory::with_prefix("mainstem-temporary");
    let sources = arguments.sources(&directory);
    let work = async |serving: &Serving, _: &DemoDirectory| {
        set_up_and_announce(arguments, serving).await?;
        std::future::pending().await
    };
    run(directory, sources, AdminLogin::AsConfigured, work)
}

async fn set_up_and_announce(
    mut arguments: TemporaryNode,
    serving: &Serving,
) -> Result<(), ServeError> {
    let Serving {
        node, addresses, ..
    } = serving;
    while !node.core.readiness().is_empty() {
        node.env.sleep(READINESS_INTERVAL).await;
    }
    let applied = arguments.apply_setup(&node.config, addresses).await;
    applied.map_err(ServeError::Setup)?;
    if arguments.is_json() {
        let line = banner::json(&node.config, addresses);
        // A closed standard output must not stop the node.
        let _ = writeln!(std::io::stdout(), "{line}");
        serve::report_ready(&node.config);
    } else {
        serve::announce(&node.config, addresses);
    }
    Ok(())
}

/// Runs a node in `directory` until a signal arrives or `work` ends, and removes the directory.
pub(crate) fn run(
    mut directory: DemoDirectory,
    sources: Sources,
    admin_login: AdminLogin,
    work: impl AsyncFnOnce(&Serving, &DemoDirectory) -> Result<(), ServeError>,
) -> ExitCode {
    let loaded = settings::load(None, sources);
    let code = crate::run_process(&loaded, async |env, mut config, mut signals| {
        // The directory is created only now that no signal can end the process before the removal.
        let created = directory.create();
        created.map_err(|error| ServeError::TemporaryDirectory {
            path: directory.path().to_owned(),
            error,
        })?;

        // The setting is text, which cannot hold every path.
        config.data_dir = directory.path().to_owned();
        if let Ok(space) = env.fs.space(&config.data_dir) {
            config.fit_to_disk(space.total);
        }
        let mut admin_config = config.clone();
        if admin_login == AdminLogin::Off {
            admin_config.security.enable = false;
        }

        let deps = NodeDeps::load(env, Arc::new(config), StoreKind::RocksDb).await?;
        // A signal during the start is handled afterwards, since only a drain closes the node's files.
        let serving = serve::start(deps, &admin_config).await?;
        let result = tokio::select! {
            biased;
            () = signals.any() => Ok(()),
            failed = Box::pin(work(&serving, &directory)) => failed,
        };
        serving.drain().await;
        result
    });

    // The node's threads have ended, so nothing writes to the directory any more.
    let Err(error) = directory.remove() else {
        return code;
    };
    let text = format!("failed to remove {}: {error}", directory.path().display());
    eprintln!("mainstem: {}", escape::line(&text));
    ExitCode::FAILURE
}
