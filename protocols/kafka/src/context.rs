//! The state that all handlers share, and the context of one request.

use std::sync::{Arc, OnceLock};

use mainstem_broker_kafka::{
    Caller, ClusterInfo, ErrorCode, GatewayView, GroupError, KafkaBroker, Origin, ShareConnection,
    TopicError, Tunnels,
};
use mainstem_config::Config;
use mainstem_env::Env;
use tokio_util::sync::CancellationToken;

use crate::{
    api::{APIS, Api},
    fetch::{kept::KeptLookups, session::FetchSessions},
    memory::MemoryPool,
    metrics::Metrics,
    record_memory::RecordPool,
    rejections::{ErrorLog, Rejection},
    throttle::Throttle,
};

/// The state that all connections share.
pub(crate) struct Context {
    pub(crate) env: Env,
    pub(crate) config: Arc<Config>,
    pub(crate) broker: KafkaBroker,
    pub(crate) metrics: Metrics,
    pub(crate) sessions: FetchSessions,
    /// The memory of requests that are being read or served.
    pub(crate) requests: MemoryPool,
    /// The memory of records that are read for fetches and not yet written to the socket.
    pub(crate) responses: RecordPool,
    /// Held while a client's regular expression runs.
    pub(crate) matching: Arc<tokio::sync::Mutex<()>>,
    /// At a gateway, the tunnels to the brokers.
    pub(crate) tunnels: Tunnels,
}

/// The context in which a handler serves one request.
pub(crate) struct Call<'a> {
    pub(crate) context: &'a Context,
    pub(crate) caller: &'a Caller,
    /// The name of the connection's listener.
    pub(crate) listener: &'a Arc<str>,
    /// The client's connection at the gateway, if a gateway relays the request.
    pub(crate) origin: Option<&'a Origin>,
    /// The index of the API in the table.
    pub(crate) api: usize,
    pub(crate) version: i16,
    /// Cancelled when the node drains. A waiting handler then answers at once.
    pub(crate) drain: &'a CancellationToken,
    pub(crate) errors: ErrorLog,
    pub(crate) throttle: Throttle<'a>,
    /// Whether the connection has sent a Fetch request before.
    pub(crate) has_fetched: bool,
    /// For a Fetch: whether the node has the memory to let the request wait for records.
    pub(crate) may_park: bool,
    /// The partitions that the connection's last Fetch has looked up.
    pub(crate) kept: &'a KeptLookups,
    /// The handle that ties share sessions to the connection.
    pub(crate) share: &'a ShareConnection,
    /// See [`Call::view`].
    pub(crate) view: OnceLock<Option<GatewayView>>,
}

// === impl Call ===

impl Call<'_> {
    pub(crate) fn broker(&self) -> &KafkaBroker {
        &self.context.broker
    }

    /// At a gateway, returns the nodes that the response may name. The view is fixed for the whole
    /// request.
    pub(crate) fn view(&self) -> Option<&GatewayView> {
        let view = || self.broker().gateway_view(self.listener);
        self.view.get_or_init(view).as_ref()
    }

    /// The cluster as advertised to this client.
    pub(crate) fn cluster(&self) -> ClusterInfo {
        match self.view() {
            Some(view) => view.cluster(&self.broker().image()),
            None => self.broker().cluster(self.listener),
        }
    }

    /// Returns a copy of the call without quotas, for one part of a request that is charged as a
    /// whole.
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

    /// Returns the number of an error code for the response, and counts and logs the error.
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

    /// As [`Call::code`], for an error that has its own message.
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
