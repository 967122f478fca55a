//! A request that has passed the checks, as its handler sees it.

use std::{sync::Arc, time::Duration};

use axum::http::{Method, request::Parts};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use mainstem_broker::{Caller, Mqtt, Operator, security::Security};
use mainstem_env::Env;
use serde::de::DeserializeOwned;

use super::{
    Admin,
    connection::Session,
    login::{self, Grant},
    query,
    reply::Rejection,
};

/// The maximum size of a body about one user, quota, ban or client.
pub(super) const BODY_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a body that lists ACLs or imported users, or holds a message. All ACLs of a cluster fit.
pub(super) const LIST_BODY_BYTES_MAX: usize = 64 << 20;
/// How long a body may take to arrive.
const BODY_WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) struct Call {
    /// Anonymous without security.
    pub(super) caller: Caller,
    /// `None` without security, and for an open route.
    grant: Option<Grant>,
    pub(super) head: Parts,
    /// Not read until the handler asks for it.
    body: Incoming,
    session: Arc<Session>,
}

// === impl Call ===

impl Call {
    pub(super) fn new(
        session: Arc<Session>,
        caller: Caller,
        grant: Option<Grant>,
        head: Parts,
        body: Incoming,
    ) -> Self {
        Self {
            caller,
            grant,
            head,
            body,
            session,
        }
    }

    pub(super) fn env(&self) -> &Env {
        &self.session.env
    }

    pub(super) fn admin(&self) -> &Admin {
        &self.session.admin
    }

    pub(super) fn security(&self) -> Result<Security, Rejection> {
        let security = self.admin().node()?.security.clone();
        security.ok_or(Rejection::SecurityDisabled)
    }

    pub(super) fn mqtt(&self) -> Result<Mqtt, Rejection> {
        Ok(self.broker()?.mqtt().clone())
    }

    pub(super) fn broker(&self) -> Result<mainstem_broker::Broker, Rejection> {
        let broker = self.admin().node()?.broker.clone();
        broker.ok_or(Rejection::NotBroker)
    }

    pub(super) fn operator(&self) -> Result<Operator, Rejection> {
        let operator = self.admin().node()?.operator.clone();
        operator.ok_or(Rejection::NotBroker)
    }

    pub(super) fn is_secured(&self) -> bool {
        self.session.is_secured
    }

    pub(super) fn grant(&self) -> Option<&Grant> {
        self.grant.as_ref()
    }

    /// Waits, and checks the caller again. `false`: the node is stopping.
    pub(super) async fn pause(&self, duration: Duration) -> Result<bool, Rejection> {
        let slept = self.env().sleep(duration);
        let slept = self.session.drain.run_until_cancelled(slept).await;
        self.check_grant()?;
        Ok(slept.is_some())
    }

    fn check_grant(&self) -> Result<(), Rejection> {
        let Some(grant) = &self.grant else {
            return Ok(());
        };
        let (security, now_ms) = (self.security()?, self.env().wall_ms());
        let has_lapsed = |token: String| {
            self.admin()
                .tokens
                .find(&token, &security, now_ms)
                .is_none()
        };
        if login::session_token(&self.head.headers).is_some_and(has_lapsed) {
            return Err(Rejection::Lapsed);
        }
        grant.check(&self.caller, now_ms)
    }

    /// Records a change in the audit log, if there is one.
    pub(super) fn audit(&self, operation: &'static str, resource: &str) {
        if let Ok(security) = self.security() {
            security.audit().changed(&self.caller, operation, &resource);
        }
    }

    /// The parameters of the query string.
    pub(super) fn query<T: DeserializeOwned>(&self) -> Result<T, Rejection> {
        query::decode(self.head.uri.query().unwrap_or_default())
            .map_err(|error| Rejection::Invalid(format!("invalid query: {error}")))
    }

    /// The parameters of a lookup: its query string, or the body of a POST.
    pub(super) async fn parameters<T>(&mut self) -> Result<T, Rejection>
    where
        T: DeserializeOwned + Send + 'static,
    {
        self.parameters_within(BODY_BYTES_MAX).await
    }

    /// The same, with a body of at most `bytes_max` bytes.
    pub(super) async fn parameters_within<T>(&mut self, bytes_max: usize) -> Result<T, Rejection>
    where
        T: DeserializeOwned + Send + 'static,
    {
        match (self.head.method == Method::POST, self.head.uri.query()) {
            (false, _) => self.query(),
            (true, None) => self.json(bytes_max).await,
            (true, Some(_)) => Err(Rejection::Invalid(
                "a POST has its parameters in the body".to_owned(),
            )),
        }
    }

    /// Reads the body, of at most `bytes_max` bytes, as JSON. The caller is checked again after that,
    /// or a request that is held open would outlive a revocation.
    pub(super) async fn json<T>(&mut self, bytes_max: usize) -> Result<T, Rejection>
    where
        T: DeserializeOwned + Send + 'static,
    {
        if self.body.size_hint().lower() > bytes_max as u64 {
            return Err(Rejection::TooLarge(bytes_max));
        }
        let env = self.env().clone();
        let collected = Limited::new(&mut self.body, bytes_max).collect();
        let bytes = match env.timeout(BODY_WAIT_MAX, collected).await {
            Ok(Ok(collected)) => collected.to_bytes(),
            Ok(Err(error)) if error.is::<LengthLimitError>() => {
                return Err(Rejection::TooLarge(bytes_max));
            }
            Ok(Err(error)) => return Err(Rejection::Invalid(format!("invalid body: {error}"))),
            Err(_) => return Err(Rejection::SlowBody(BODY_WAIT_MAX)),
        };
        let parsed = self.blocking(move || serde_json::from_slice::<T>(&bytes));
        let invalid = |error| Rejection::Invalid(format!("invalid body: {error}"));
        let parsed = parsed.await?;
        self.check_grant()?;
        parsed.map_err(invalid)
    }

    /// Runs work that grows with the number of users or ACLs off the threads that serve clients.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Rejection> {
        let done = self.env().blocking("admin", work).await;
        done.ok_or(Rejection::Stopping)
    }
}
