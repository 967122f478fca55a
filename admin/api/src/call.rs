//! The handler's view of a request that has passed the checks.

use std::{any::Any, sync::Arc, time::Duration};

use axum::http::{Method, request::Parts};
use hyper::body::Incoming;
use mainstem_admin_backup::BackupService;
use mainstem_admin_operator::Operator;
use mainstem_admin_types::common::Error;
use mainstem_broker::{
    Caller, Mqtt, Rights,
    security::{Operation, Rate, Resource, Security},
};
use mainstem_env::Env;
use serde::de::DeserializeOwned;

pub(super) use super::body::{BODY_BYTES_MAX, LIST_BODY_BYTES_MAX};
use super::{
    Admin,
    body::{self, BodyLease, VALUE_BYTES},
    connection::AdminConnection,
    login::{self, Grant},
    query,
    reply::Rejection,
};

/// The maximum body of a publish by a caller without Alter on Cluster, so that devices cannot use
/// up the budget for all bodies.
const CLIENT_BODY_BYTES_MAX: usize = 4 << 20;

/// Parses a body, with the given maximum of JSON values, into the type that the route expects.
type ParseBody = fn(&[u8], usize) -> Result<Box<dyn Any + Send>, Rejection>;

pub(super) struct Call {
    /// Anonymous without security.
    pub(super) caller: Caller,
    /// `None` without security, and for an open route.
    grant: Option<Grant>,
    pub(super) head: Parts,
    /// The body, which is not read until the handler asks for it.
    body: Incoming,
    /// The body's part of the budget, held while the handler runs.
    lease: Option<BodyLease>,
    /// The size of the body, once it is read.
    body_bytes: usize,
    session: Arc<AdminConnection>,
}

// === impl Call ===

impl Call {
    pub(super) fn new(
        session: Arc<AdminConnection>,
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
            lease: None,
            body_bytes: 0,
            session,
        }
    }

    pub(super) fn env(&self) -> &Env {
        &self.session.env
    }

    pub(super) fn admin(&self) -> &Arc<Admin> {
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

    pub(super) fn backups(&self) -> Result<BackupService, Rejection> {
        let backups = self.admin().node()?.backups.clone();
        backups.ok_or(Rejection::NotBroker)
    }

    pub(super) fn rights(&self) -> Result<Rights<'_>, Rejection> {
        Ok(self.admin().node()?.core.rights(&self.caller))
    }

    pub(super) fn is_secured(&self) -> bool {
        self.session.is_secured
    }

    /// Whether the caller has a right on Cluster. The lack of that right is not audited.
    pub(super) fn is_allowed_on_cluster(&self, operation: Operation) -> Result<bool, Rejection> {
        if !self.is_secured() {
            return Ok(true);
        }
        let security = self.security()?;
        let authorizer = security.authorizer();
        Ok(authorizer.allows(&self.caller, operation, Resource::Cluster))
    }

    pub(super) fn grant(&self) -> Option<&Grant> {
        self.grant.as_ref()
    }

    /// Sleeps, and then checks the caller's login and rights again. Returns false if the node is
    /// stopping.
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
        let security = self.security()?;
        let now_ms = self.env().wall_ms();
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

    /// Like [`Self::parameters`], with a body of at most `bytes_max` bytes.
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
        self.json_of(bytes_max, bytes_max / VALUE_BYTES).await
    }

    /// Like [`Self::json`], with at most `values_max` values.
    pub(super) async fn json_of<T>(
        &mut self,
        bytes_max: usize,
        values_max: usize,
    ) -> Result<T, Rejection>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let parse: ParseBody =
            |bytes, values_max| Ok(Box::new(body::parse::<T>(bytes, values_max)?));
        let parsed = self.parsed_body(bytes_max, values_max, parse).await?;
        Ok(*parsed.downcast().expect("`parse` has boxed a T"))
    }

    /// Reads the body and parses it on another thread. This function is not generic, so that it is
    /// compiled once and not for each of the many types of bodies.
    async fn parsed_body(
        &mut self,
        bytes_max: usize,
        values_max: usize,
        parse: ParseBody,
    ) -> Result<Box<dyn Any + Send>, Rejection> {
        let AdminConnection { env, admin, .. } = &*self.session;
        let (bytes, lease) = admin.bodies.read(env, &mut self.body, bytes_max).await?;
        self.body_bytes = bytes.len();
        // The work holds the lease, because it goes on if the client disconnects.
        let work = move || (parse(&bytes, values_max), lease);
        let (parsed, lease) = self.blocking(work).await?;
        self.lease = Some(lease);
        self.check_grant()?;
        parsed
    }

    /// Reads the body of a publish of `mqtt_messages` MQTT messages. A caller that may not alter
    /// the cluster counts as a client, and the client's quotas apply.
    pub(super) async fn published<T>(&mut self, mqtt_messages: u64) -> Result<T, Rejection>
    where
        T: DeserializeOwned + Send + 'static,
    {
        if self.is_allowed_on_cluster(Operation::Alter)? {
            return self.json(LIST_BODY_BYTES_MAX).await;
        }

        let exhausted = |text: String| Rejection::from(Error::Exhausted(text));
        let meter = self
            .broker()?
            .quotas()
            .connect(&self.caller)
            .map_err(|error| exhausted(error.to_string()))?;
        let body = self.json(CLIENT_BODY_BYTES_MAX).await?;

        let charges = [
            (Rate::ProducedBytes, self.body_bytes as u64),
            (Rate::MqttMessages, mqtt_messages),
        ];
        let charged = charges.iter().filter(|(_, amount)| *amount > 0);
        let debt = charged.map(|(rate, _)| meter.charge(*rate, 0)).max();
        if let Some(debt) = debt.filter(|debt| !debt.is_zero()) {
            let wait_ms = debt.as_millis() + 1;
            return Err(exhausted(format!("quota exceeded: retry in {wait_ms} ms")));
        }

        for (rate, amount) in charges {
            meter.charge(rate, amount);
        }
        Ok(body)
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
