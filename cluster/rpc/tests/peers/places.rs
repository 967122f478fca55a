//! Calls that wait at the caller for a free place, in virtual time.

use std::{future::Future, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_env::{Env, MemoryKind};
use mainstem_peers::{CALLS_PER_CONNECTION_MAX, CallError, PeersOptions, Service};
use mainstem_record::BrokerId;
use mainstem_simulation::{HostId, World};
use tokio::sync::oneshot;

use crate::common::{DATA, Echo, LONG, Node, echo, options};

const SERVER: BrokerId = BrokerId(2);
const SECOND: Duration = Duration::from_secs(1);
/// The calls that wait for a place and may be in flight together.
const SHARED_PLACES: usize = 112;

type Answer = oneshot::Receiver<Result<Bytes, CallError>>;

/// A client that is connected to a server of echoes.
struct Pair {
    env: Env,
    client: Node,
    server_env: Env,
    server: Node,
    echo: Arc<Echo>,
}

async fn start(world: &World, host: HostId) -> (Env, Node) {
    let env = world.process_on(host, &world.disk(), host.0.into()).env;
    let options = PeersOptions {
        listen: Some(SocketAddr::new(host.ip(), 9301)),
        ..options(host.0.into())
    };
    let node = Node::start_with(&env, options).await;
    (env, node)
}

fn with_pair<F: Future<Output = ()>>(test: impl FnOnce(Pair) -> F) {
    mainstem_simulation::run(1, |world| async move {
        let (env, client) = start(&world, HostId(1)).await;
        let (server_env, server) = start(&world, HostId(2)).await;
        client.knows(&[&server]);
        let pair = Pair {
            echo: echo(&server),
            env,
            client,
            server_env,
            server,
        };
        test(pair).await;
    });
}

impl Pair {
    fn call(&self, body: &'static str) -> Answer {
        let peers = self.client.peers.clone();
        self.env.start("test", async move {
            peers.call(SERVER, DATA, body.into(), LONG).await
        })
    }

    fn call_when_free(&self, body: &'static str, timeout: Duration) -> Answer {
        let peers = self.client.peers.clone();
        self.env.start("test", async move {
            peers
                .call_when_free(SERVER, DATA, body.into(), timeout)
                .await
        })
    }

    fn busy_answers(&self) -> u64 {
        self.server.metric("mainstem_peers_served_total", "busy")
    }
}

#[test]
fn storm_waits_at_the_caller_and_leaves_places_for_appends_and_probes() {
    with_pair(|pair| async move {
        let storm: Vec<_> = (0..1000)
            .map(|_| pair.call_when_free("wait", LONG))
            .collect();
        pair.env.sleep(SECOND).await;
        assert_eq!(pair.echo.came.count(), SHARED_PLACES);

        let appends: Vec<_> = (0..CALLS_PER_CONNECTION_MAX / 2)
            .map(|_| pair.call("wait"))
            .collect();
        pair.env.sleep(SECOND).await;
        assert_eq!(pair.call("probe").await, Ok(Ok("probe".into())));

        for _ in 0..10 {
            pair.echo.gate.notify_waiters();
            pair.env.sleep(SECOND).await;
        }
        for answer in storm.into_iter().chain(appends) {
            assert_eq!(answer.await, Ok(Ok("wait".into())));
        }
        assert_eq!(pair.busy_answers(), 0);
    });
}

#[test]
fn call_waits_for_places_that_plain_calls_have_taken() {
    with_pair(|pair| async move {
        for _ in 0..CALLS_PER_CONNECTION_MAX {
            drop(pair.call("wait"));
        }
        pair.env.sleep(SECOND).await;

        let patient = pair.call_when_free("x", LONG);
        let impatient = pair.call_when_free("x", SECOND);
        assert_eq!(impatient.await, Ok(Err(CallError::Busy)));

        let freed_at = pair.env.now();
        pair.echo.gate.notify_waiters();
        assert_eq!(patient.await, Ok(Ok("x".into())));
        assert_eq!((pair.env.now(), pair.busy_answers()), (freed_at, 0));
    });
}

#[test]
fn call_that_has_timed_out_keeps_its_place_until_its_handler_ends() {
    with_pair(|pair| async move {
        for expected in [CallError::TimedOut, CallError::Busy, CallError::Busy] {
            let answers: Vec<_> = (0..SHARED_PLACES)
                .map(|_| pair.call_when_free("wait", SECOND))
                .collect();
            for answer in answers {
                assert_eq!(answer.await, Ok(Err(expected.clone())));
            }
        }
        assert_eq!(pair.call("probe").await, Ok(Ok("probe".into())));

        pair.echo.gate.notify_waiters();
        assert_eq!(pair.call_when_free("x", SECOND).await, Ok(Ok("x".into())));
    });
}

#[test]
fn calls_that_wait_for_a_place_end_unsent_with_their_connection() {
    with_pair(|pair| async move {
        for _ in 0..SHARED_PLACES {
            drop(pair.call_when_free("wait", LONG));
        }
        pair.env.sleep(SECOND).await;
        let waiting = pair.call_when_free("x", LONG);
        pair.env.sleep(SECOND).await;

        pair.client.knows(&[]);
        let answer = pair.env.timeout(SECOND, waiting).await;
        assert!(
            matches!(answer, Ok(Ok(Err(CallError::Unreachable(_))))),
            "{answer:?}"
        );
    });
}

#[test]
fn call_to_a_node_without_memory_is_repeated_after_growing_pauses() {
    with_pair(|pair| async move {
        pair.server.peers.serve(Service::PRODUCE, pair.echo.clone());
        let share = pair.server_env.memory().share(MemoryKind::Forwarded);
        let taken = (share.take(share.bytes_max()).await, share.take(1).await);

        let peers = &pair.client.peers;
        let call = peers.call_when_free(SERVER, Service::PRODUCE, "x".into(), LONG);
        let freeing = async {
            pair.env.sleep(3 * SECOND).await;
            drop(taken);
        };
        assert_eq!(tokio::join!(call, freeing).0, Ok("x".into()));

        let repeats = pair.busy_answers();
        assert!((1..=15).contains(&repeats), "{repeats}");
    });
}
