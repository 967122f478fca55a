//! `mainstem demo` fills a temporary node with a fleet, so that a new user has something to look at.
//!
//! ```text
//!   node.rs        the node's settings and its directory     device.rs      one device's MQTT client
//!   fleet.rs       the devices' names and readings           dispatcher.rs  the service that sends commands
//!   history.rs     the topics, and a day of readings         analytics.rs   the consumer group with lag
//!   sparkplug.rs   an edge node with one pump
//!   banner.rs      the addresses, and three things to try    trouble.rs     six devices in trouble
//!   turbine.rs     a device that sends Protobuf
//! ```
//!
//! The user may kick clients and delete topics, so each client starts again after a failure.

mod analytics;
mod banner;
mod device;
mod dispatcher;
mod fleet;
mod history;
mod node;
mod sparkplug;
pub mod trouble;
pub mod turbine;

use std::{
    convert::Infallible,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use clap::Args;
use futures_util::future::try_join_all;
use mainstem_env::{BoxFuture, Env};
pub use mainstem_links::client::ClientError;
use mainstem_links::{LinkSpec, client::Endpoint};
use mainstem_process::addresses::Addresses;
use tokio_util::sync::CancellationToken;

pub use self::node::DemoDirectory;
use self::{
    analytics::Analytics,
    device::DeviceClient,
    fleet::{COMMANDS, Device},
};

/// The pause after which a client that has failed connects again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct DemoArguments {
    /// Listen on free ports, even where the default ports are free.
    #[arg(long)]
    free_ports: bool,
    /// True if the entrypoint of the container image starts the demo.
    #[arg(skip)]
    is_in_container: bool,
}

/// The listeners of the demo's node.
#[derive(Clone, Copy)]
struct DemoAddresses {
    admin: SocketAddr,
    mqtt: SocketAddr,
    kafka: SocketAddr,
    /// True if the listeners are on all interfaces of a container.
    is_in_container: bool,
}

/// The surroundings of the demo's clients.
#[derive(Clone)]
struct Demo {
    env: Env,
    addresses: DemoAddresses,
    stop: CancellationToken,
}

/// Fills the node at `addresses`, and starts the clients, which run until `stop` is cancelled.
/// Returns the text to print.
///
/// # Errors
/// The node has rejected a request, or lacks a listener.
pub fn start<'a>(
    env: &'a Env,
    addresses: &'a Addresses,
    directory: &'a DemoDirectory,
    stop: CancellationToken,
) -> BoxFuture<'a, Result<String, ClientError>> {
    Box::pin(async move {
        let addresses = DemoAddresses::of(addresses)
            .ok_or_else(|| ClientError("a listener is missing".to_owned()))?;
        let demo = Demo {
            env: env.clone(),
            addresses,
            stop,
        };

        history::create_topics(&demo).await?;
        history::produce(&demo).await?;

        trouble::start(&demo, directory).await?;
        turbine::start(&demo).await?;
        try_join_all(Device::all().map(|device| DeviceClient::start(&demo, device))).await?;
        dispatcher::start(&demo).await?;
        Analytics::start(&demo).await?;
        sparkplug::start(&demo).await?;

        Ok(banner::text(addresses, directory.path()))
    })
}

impl DemoAddresses {
    fn of(addresses: &Addresses) -> Option<Self> {
        let clients = addresses.clients.as_ref()?;
        let local = |bound: SocketAddr| SocketAddr::from((Ipv4Addr::LOCALHOST, bound.port()));
        Some(Self {
            admin: local(addresses.admin?),
            mqtt: local(clients.mqtt?),
            kafka: local(clients.kafka.first()?.address),
            is_in_container: addresses.admin?.ip().is_unspecified(),
        })
    }
}

impl Demo {
    fn mqtt(&self) -> Endpoint {
        let spec = LinkSpec {
            url: format!("mqtt://{}", self.addresses.mqtt),
            ..LinkSpec::default()
        };
        Endpoint::new(&self.env, &spec)
    }

    fn kafka(&self, client_id: &str) -> Endpoint {
        let spec = LinkSpec {
            url: format!("kafka://{}", self.addresses.kafka),
            client_id: Some(client_id.to_owned()),
            // No MQTT publish would create this topic again after the user has deleted it.
            out: vec![COMMANDS.to_owned()],
            create_topics: true,
            ..LinkSpec::default()
        };
        Endpoint::new(&self.env, &spec)
    }

    /// Runs a client in a task until the demo stops. `first` is the client's present connection,
    /// and `again` makes and runs a new one after each failure.
    fn keep_running<F>(
        &self,
        first: impl Future<Output = Result<Infallible, ClientError>> + Send + 'static,
        again: impl Fn(Self) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<Infallible, ClientError>> + Send,
    {
        let demo = self.clone();
        let running = async move {
            let Err(mut error) = first.await;
            loop {
                tracing::debug!(%error, "a client of the demo has failed");
                demo.env.sleep(RETRY_PAUSE).await;
                let Err(next) = again(demo.clone()).await;
                error = next;
            }
        };
        let stop = self.stop.clone();
        self.env.spawn("demo client", async move {
            stop.run_until_cancelled(running).await;
        });
    }
}
