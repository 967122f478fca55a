//! Answers that wait for the connection's next frame, in virtual time.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env};
use mainstem_peers::{Handler, PeerIdentity, Rejection, Service};

use crate::{
    common::{DATA, LONG, Node, echo, pair},
    raw::simulate,
};

/// Shorter than the interval of pings, whose pongs would end the wait.
const LINGER: Duration = Duration::from_millis(40);

struct LingeringEcho;

impl Handler for LingeringEcho {
    fn call<'a>(
        &'a self,
        _from: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        Box::pin(async move { Ok(body) })
    }

    fn call_with_linger<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
        linger: &'a mut Duration,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        *linger = LINGER;
        self.call(from, body)
    }
}

/// Returns the duration of a call whose answer lingers.
async fn lingering_call(env: &Env, from: &Node, to: &Node) -> Duration {
    to.peers.serve(Service::PRODUCE, Arc::new(LingeringEcho));
    let began = env.now();
    let answer = from.peers.call(to.id, Service::PRODUCE, "x".into(), LONG);
    assert_eq!(answer.await.as_deref(), Ok(&b"x"[..]));
    env.now() - began
}

#[test]
fn a_lone_answer_leaves_at_the_end_of_its_linger() {
    simulate(1, |env| async move {
        let (one, two) = pair(&env).await;
        let took = lingering_call(&env, &one, &two).await;
        assert!((LINGER..2 * LINGER).contains(&took), "{took:?}");
    });
}

#[test]
fn a_lingering_answer_leaves_with_the_next_frame() {
    simulate(1, |env| async move {
        let (one, two) = pair(&env).await;
        echo(&two);
        let stream = one.peers.open(two.id, DATA, Bytes::new()).await;
        let stream = stream.expect("an open stream");
        let sending = async {
            env.sleep(LINGER / 4).await;
            stream.send(Bytes::from("y")).await.expect("a sent message");
        };
        let (took, ()) = tokio::join!(lingering_call(&env, &one, &two), sending);
        assert!((LINGER / 4..LINGER).contains(&took), "{took:?}");
    });
}

#[test]
fn a_closing_node_sends_its_lingering_answers() {
    simulate(1, |env| async move {
        let (one, two) = pair(&env).await;
        let closing = async {
            env.sleep(LINGER / 2).await;
            two.peers.close().await;
        };
        let (took, ()) = tokio::join!(lingering_call(&env, &one, &two), closing);
        assert!(took < LINGER, "{took:?}");
    });
}
