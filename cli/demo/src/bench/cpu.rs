//! The CPU time that Mainstem nodes spend on a run, from their metrics.
//!
//! An admin address may belong to a node that the run does not use, or that serves other producers
//! too. A figure is therefore given only if the nodes have acknowledged as many messages as the run
//! has counted.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use hyper::{Request, StatusCode, Uri};
use mainstem_env::Env;
use mainstem_http_client::{Limits, Server};
use serde::Serialize;

use super::ledger::Counts;

const LIMITS: Limits = Limits {
    response_bytes_max: 16 << 20,
    wait_max: Duration::from_secs(5),
};
/// Linux counts CPU time in steps of 10 ms, so a shorter time is too coarse.
const SECONDS_MIN: f64 = 0.2;
/// The most messages of other clients, as a share of the run's messages.
const FOREIGN_SHARE_MAX: f64 = 0.01;

/// The counters of some nodes at one moment, summed.
#[derive(Default)]
pub(super) struct Usage {
    cpu_seconds: f64,
    acknowledged: f64,
}

/// The user and system CPU time of some nodes together.
#[derive(Serialize)]
pub(super) struct Cpu {
    /// The admin addresses of the nodes.
    pub(super) nodes: Vec<String>,
    pub(super) microseconds_per_message: f64,
}

/// Returns the metrics at an admin address. A redirect is not followed.
async fn scrape(env: &Env, node: &str) -> Result<String, String> {
    let (host, _port) = node.rsplit_once(':').unwrap_or_default();
    let addresses = env.net.resolve(node).await;
    let server = Server {
        host: host.to_owned(),
        addresses: addresses.map_err(|error| error.to_string())?,
        tls: None,
    };
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = Uri::from_static("/metrics");
    let response = server.send(env, request, LIMITS).await;
    let response = response.map_err(|error| error.to_string())?;
    if response.status() != StatusCode::OK {
        return Err(format!("status {}", response.status()));
    }
    Ok(String::from_utf8_lossy(response.body()).into_owned())
}

/// Sums the series of the metric `name`. Returns `None` if there is none.
fn sum(metrics: &str, name: &str) -> Option<f64> {
    metrics
        .lines()
        .filter(|line| line.split(['{', ' ']).next() == Some(name))
        .filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok())
        .reduce(|total, value| total + value)
}

impl Usage {
    pub(super) async fn read(env: &Env, nodes: &BTreeSet<String>) -> Result<Self, String> {
        let mut usage = Self::default();
        for node in nodes {
            let metrics = scrape(env, node).await.map_err(|error| {
                format!("{node} serves no metrics without TLS and a login: {error}")
            })?;
            usage.cpu_seconds += sum(&metrics, "mainstem_process_cpu_seconds_total")
                .ok_or_else(|| format!("{node} is not a Mainstem node"))?;
            // A node that is only a controller has no producers.
            usage.acknowledged += sum(&metrics, "mainstem_produced_records_total").unwrap_or(0.0);
        }
        Ok(usage)
    }

    /// Returns the CPU time for each message since this reading, or why that is unknown.
    pub(super) async fn cpu_since(
        &self,
        env: &Env,
        nodes: &BTreeSet<String>,
        counts: &Counts,
    ) -> Result<Cpu, String> {
        if counts.received != counts.scheduled {
            return Err("not every message has arrived".to_owned());
        }
        let now = Self::read(env, nodes).await?;
        let messages = counts.received as f64;
        let acknowledged = now.acknowledged - self.acknowledged;
        let foreign_share = (acknowledged - messages) / messages;
        if !(0.0..=FOREIGN_SHARE_MAX).contains(&foreign_share) {
            return Err(format!(
                "the nodes have acknowledged {acknowledged} messages, but the run has sent \
                 {messages}; name every node of the cluster in --admin, and stop other producers"
            ));
        }
        let seconds = now.cpu_seconds - self.cpu_seconds;
        if seconds < SECONDS_MIN {
            return Err("the run is too short; raise --duration or --rate".to_owned());
        }
        let microseconds = seconds * 1e6 / messages;
        Ok(Cpu {
            nodes: nodes.iter().cloned().collect(),
            microseconds_per_message: (microseconds * 10.0).round() / 10.0,
        })
    }
}
