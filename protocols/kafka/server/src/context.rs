//! What the handlers of all connections share, and what one request carries.

use std::sync::{Arc, OnceLock};

use mainstem_broker_kafka::{
    Caller, ClusterInfo, ErrorCode, GatewayFence, GatewayView, GroupError, KafkaBroker, Origin,
    ShareConnection, TopicError, Tunnels,
};
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_net::ByteBudget;
use tokio_util::sync::CancellationToken;

use crate::{
    api::{APIS, Api},
    fetch::{kept::Kept, session::FetchSessions},
    memory::MemoryPool,
    metrics::Metrics,
    rejections::{ErrorLog, Rejection},
    throttle::Throttle,
};

/// What all connections share.
pub(crate) struct Context {
    pub(crate) env: Env,
    pub(crate) config: Arc<Config>,
    pub(crate) broker: KafkaBroker,
    pub(crate) metrics: Metrics,
    pub(crate) sessions: FetchSessions,
    /// The memory of requests that are being read or worked on.
    pub(crate) requests: MemoryPool,
    /// The memory of records that are read for fetches and not yet written to the socket.
    pub(crate) responses: ByteBudget,
    /// Held while a client's regular expression runs.
    pub(crate) matching: Arc<tokio::sync::Mutex<()>>,
    /// The way to the brokers, at a gateway.
    pub(crate) tunnels: Tunnels,
    /// Keeps relayed batches in order, at a broker.
    pub(crate) fence: GatewayFence,
}

/// One request, as its handler sees it.
pub(crate) struct Call<'a> {
    pub(crate) context: &'a Context,
    pub(crate) caller: &'a Caller,
    /// The name of the listener that its connection came through.
    pub(crate) listener: &'a Arc<str>,
    /// Where its client is connected, if a gateway relays it.
    pub(crate) origin: Option<&'a Origin>,
    /// The place of the API in the table.
    pub(crate) api: usize,
    pub(crate) version: i16,
    /// Cancelled when the node drains: whoever waits answers at once.
    pub(crate) drain: &'a CancellationToken,
    pub(crate) errors: ErrorLog,
    pub(crate) throttle: Throttle<'a>,
    /// Whether its connection has sent a Fetch request before.
    pub(crate) has_fetched: bool,
    /// For a Fetch: whether the node has the memory to let it wait for records.
    pub(crate) may_park: bool,
    /// What the last Fetch of its connection has left.
    pub(crate) kept: &'a Kept,
    /// What ties share sessions to its connection.
    pub(crate) share: &'a ShareConnection,
    /// See [`Call::view`].
    pub(crate) view: OnceLock<Option<GatewayView>>,
}

// === impl Call ===

impl Call<'_> {
    /// The broker.
    pub(crate) fn broker(&self) -> &KafkaBroker {
        &self.context.broker
    }

    /// At a gateway, the nodes that the response may name. It stays the same for the whole request.
    pub(crate) fn view(&self) -> Option<&GatewayView> {
        let view = || self.broker().gateway_view(self.listener);
        self.view.get_or_init(view).as_ref()
    }

    /// The cluster as the client is to see it.
    pub(crate) fn cluster(&self) -> ClusterInfo {
        match self.view() {
            Some(view) => view.cluster(&self.broker().image()),
            None => self.broker().cluster(self.listener),
        }
    }

    /// The same call for a part of the request, which is charged as a whole.
    pub(crate) fn unmetered(&self) -> Self {
        Self {
            errors: ErrorLog::default(),
            throttle: Throttle::new(None),
            view: OnceLock::new(),
            ..*self
        }
    }

    /// The API of the request.
    pub(crate) fn api(&self) -> &'static Api {
        &APIS[self.api]
    }

    /// The number of an error code for the response; errors are counted and logged on the way.
    pub(crate) fn code(&self, code: ErrorCode) -> i16 {
        self.report(code, None, code.text())
    }

    /// As [`Call::code`], for an error that concerns this group or topic.
    pub(crate) fn code_for(&self, resource: &str, code: ErrorCode) -> i16 {
        self.report(code, Some(resource), code.text())
    }

    /// As [`Call::code_for`], with a cause that says more than the code's text.
    pub(crate) fn code_because(&self, resource: &str, code: ErrorCode, cause: &str) -> i16 {
        self.report(code, Some(resource), cause)
    }

    /// As [`Call::code`], for an error that explains itself.
    pub(crate) fn code_of(&self, error: &TopicError) -> i16 {
        self.report(error.code, None, &error.message)
    }

    /// As [`Call::code_of`], for an error that concerns this group.
    pub(crate) fn code_of_group(&self, group: &str, error: &GroupError) -> i16 {
        self.report(error.code, Some(group), &error.message)
    }

    fn report(&self, code: ErrorCode, resource: Option<&str>, cause: &str) -> i16 {
        if !code.is_ok() {
            self.context.metrics.error(self.api, code);
            let rejection = Rejection {
                code,
                resource,
                cause,
            };
            self.errors.log(self.caller, self.api(), rejection);
        }
        code.code()
    }
}
