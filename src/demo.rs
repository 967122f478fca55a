//! `mainstem demo` runs a temporary node with a simulated fleet, and removes the node's data at the
//! end.

use std::{io::Write as _, process::ExitCode, sync::Arc};

use mainstem::NodeDeps;
use mainstem_config::Config;
use mainstem_demo::demo::{self, DemoArguments, DemoDirectory};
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
    let deps = NodeDeps::load(env.clone(), Arc::new(config), StoreKind::RocksDb).await?;
    // A signal during the start is handled afterwards, since only a drain closes the node's files.
    let serving = serve::start(deps).await?;
    let stop = CancellationToken::new();
    let shown = async {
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
