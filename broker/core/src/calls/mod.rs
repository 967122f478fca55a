//! Serves the calls and streams of other nodes.
//!
//! A service is an async function that takes a state and an [`Incoming`], and rejects with a
//! [`Code`]. The transport owns the state, so a state refers to the node's components by `Weak`.

mod code;

use std::sync::Arc;

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_peers::{Handler, PeerIdentity, PeerStream, Rejection, Service};
use mainstem_record::BrokerId;

pub use self::code::Code;
use crate::{core::Core, node::LocalNode};

/// The body of a response, or the rejection of the call.
pub type Reply = Result<Bytes, Rejection>;

/// A call, or the hello of a stream.
pub struct Incoming {
    pub(crate) from: BrokerId,
    /// The request, in the service's own format.
    pub body: Bytes,
}

/// The functions of one service, boxed so that all services share one [`Handler`].
#[must_use]
pub struct Endpoint {
    call: Box<dyn Fn(Incoming) -> BoxFuture<'static, Reply> + Send + Sync>,
    stream: Option<Box<StreamFn>>,
}

type StreamFn = dyn Fn(Incoming, PeerStream) -> BoxFuture<'static, ()> + Send + Sync;

/// The rejection for a malformed request body.
pub fn malformed() -> Rejection {
    Code::Malformed.with("malformed request body")
}

/// The rejection that a stopping node sends.
pub fn stopping() -> Rejection {
    Code::Stopping.with("the node is shutting down")
}

// === impl Endpoint ===

impl Endpoint {
    /// Answers each call with `answer`, which gets a clone of `state`.
    pub fn calls<S, F>(state: S, answer: fn(S, Incoming) -> F) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = Reply> + Send + 'static,
    {
        Self {
            call: Box::new(move |call| Box::pin(answer(state.clone(), call))),
            stream: None,
        }
    }

    /// Rejects each call with `text`.
    pub fn no_calls(text: &'static str) -> Self {
        Self::calls(text, |text, _| async { Err(Code::Malformed.with(text)) })
    }

    /// Serves each stream with `run`, which gets a clone of `state`.
    pub fn streams<S, F>(mut self, state: S, run: fn(S, Incoming, PeerStream) -> F) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.stream = Some(Box::new(move |hello, stream| {
            Box::pin(run(state.clone(), hello, stream))
        }));
        self
    }

    /// Registers this endpoint as the handler of `service`. Does nothing if the node has no peers.
    pub fn serve(self, core: &Core, service: Service) {
        self.serve_on(&core.node, service);
    }

    /// Like [`Self::serve`], for the parts of the core.
    pub(crate) fn serve_on(self, node: &LocalNode, service: Service) {
        if let Some(peers) = &node.peers {
            peers.serve(service, Arc::new(self));
        }
    }
}

impl Handler for Endpoint {
    fn call<'a>(&'a self, from: &'a PeerIdentity, body: Bytes) -> BoxFuture<'a, Reply> {
        let from = from.node;
        (self.call)(Incoming { from, body })
    }

    fn stream<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
        stream: PeerStream,
    ) -> BoxFuture<'a, ()> {
        let Some(run) = &self.stream else {
            stream.reject(Rejection::no_streams());
            return Box::pin(std::future::ready(()));
        };
        let from = from.node;
        run(Incoming { from, body }, stream)
    }
}
