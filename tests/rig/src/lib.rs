//! Starts a whole node inside a test's process, with the binary's own wiring.
//!
//! The test's [`Env`] decides whether disk, network and clock are real or simulated. The broker's
//! layers use `mainstem_broker_core::testing` instead, so that their tests compile no protocol.

use std::sync::Arc;

use mainstem::{Listeners, Node, NodeDeps, StartError};
use mainstem_config::{Config, Sources, load};
use mainstem_env::Env;
use mainstem_metadata::StoreKind;

/// Loads the default configuration with `flags` set, as on the command line.
pub fn config(flags: &[(&str, &str)]) -> Arc<Config> {
    let flags = flags
        .iter()
        .map(|&(key, value)| (key.to_owned(), value.to_owned()));
    let sources = Sources {
        flags: flags.collect(),
        ..Sources::default()
    };
    Arc::new(load(sources).expect("a valid configuration"))
}

/// Prepares the data directory, and returns the inputs of a node whose metadata is in memory.
pub async fn deps(env: Env, config: Arc<Config>) -> NodeDeps {
    let deps = NodeDeps::load(env, config, StoreKind::Memory).await;
    deps.expect("a data directory")
}

/// Starts a node that has its metadata in memory and does not listen for clients.
pub async fn start(env: Env, config: Arc<Config>) -> Node {
    let deps = deps(env, config).await;
    Box::pin(Node::start(deps)).await.expect("the node starts")
}

/// Starts a node that serves clients at its configured listeners.
///
/// # Errors
/// A listener cannot be bound, or the node fails to start.
pub async fn serve(mut deps: NodeDeps) -> Result<Node, StartError> {
    let listeners = Listeners::bind(&deps.env, &deps.config).await?;
    deps.advertised = listeners.advertised();
    let mut node = Box::pin(Node::start(deps)).await?;
    node.serve(listeners)?;
    Ok(node)
}
