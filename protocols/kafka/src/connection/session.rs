//! The state of a logged-in connection: the quotas, and the events that end the login.

use std::{future::pending, sync::Arc, time::Duration};

use mainstem_broker_kafka::{
    Caller,
    security::{Admitted, CertifiedName, Login, LoginError, Meter, Security},
};
use mainstem_config::SaslMechanism;
use mainstem_env::Env;

use super::End;
use crate::{context::Context, gateway::Upstreams};

/// One login. A re-authentication replaces the session.
#[derive(Default)]
pub(super) struct Session {
    /// `None` without security.
    admitted: Option<Admitted>,
    /// `None` if the login holds for as long as the connection.
    expiry: Option<Expiry>,
}

/// The expiry of a SASL login (KIP-368). Times are by `Env::now`.
#[derive(Clone, Copy)]
struct Expiry {
    mechanism: SaslMechanism,
    /// The time after which any request but a SaslHandshake closes the connection.
    due: Duration,
    /// The time at which the token expires, which closes the connection even without a request.
    token: Option<Duration>,
}

/// The state that a connection keeps across re-authentications.
pub(super) struct Client {
    pub(super) caller: Caller,
    /// `None` until the SASL login is complete or, without SASL, until the first request.
    pub(super) meter: Option<Meter>,
    /// Whether the client has sent a Fetch request.
    pub(super) has_fetched: bool,
    /// Whether a gateway relays the client. The gateway then checks the login and charges the
    /// quotas.
    pub(super) is_relayed: bool,
    /// The client's channels to the brokers, if this node is a gateway.
    pub(super) upstreams: Option<Upstreams>,
}

// === impl Session ===

impl Session {
    /// Admits a login unless the client is banned or its certificate is revoked, and makes the
    /// login's user the caller.
    pub(super) fn admit(
        security: &Security,
        caller: &mut Caller,
        login: &Login,
        certificate_names: &[CertifiedName],
    ) -> Result<Self, LoginError> {
        login.apply(caller);
        let admission = security.admission();
        Ok(Self {
            admitted: Some(admission.admit_with(caller, login, certificate_names)?),
            expiry: None,
        })
    }

    /// Limits a SASL login by its token and by `connections.max.reauth.ms`. Returns the value of
    /// `session_lifetime_ms`, in which 0 means no limit.
    pub(super) fn limit(
        &mut self,
        context: &Context,
        mechanism: SaslMechanism,
        login: &Login,
    ) -> i64 {
        let left_ms = |at_ms: i64| at_ms.saturating_sub(context.env.host_wall_ms()).max(1);
        let token_ms = login.expires_at_ms.map(left_ms);
        let configured_ms = i64::try_from(context.config.security.reauth_ms_max)
            .ok()
            .filter(|ms| *ms > 0);
        let lifetime_ms = token_ms.into_iter().chain(configured_ms).min();

        let now = context.env.now();
        let after = |ms: i64| now.saturating_add(Duration::from_millis(ms.unsigned_abs()));
        self.expiry = lifetime_ms.map(|ms| Expiry {
            mechanism,
            due: after(ms),
            token: token_ms.map(after),
        });
        lifetime_ms.unwrap_or(0)
    }

    /// The mechanism to re-authenticate with. As in Kafka, only a login that expires can be
    /// renewed.
    pub(super) fn renewable_by(&self) -> Option<SaslMechanism> {
        self.expiry.map(|expiry| expiry.mechanism)
    }

    /// Checks that a request that arrives at `now` may be served.
    pub(super) fn check(&self, now: Duration) -> Result<(), End> {
        if let Some(revocation) = self.admitted.as_ref().and_then(Admitted::revocation) {
            return Err(End::Revoked(revocation));
        }
        match self.expiry {
            Some(expiry) if now > expiry.due => Err(End::Expired),
            _ => Ok(()),
        }
    }

    /// Completes when the connection must close at once, because the login is revoked or the token
    /// has expired.
    pub(super) async fn ended(&self, env: &Env) -> End {
        let Some(admitted) = &self.admitted else {
            return pending().await;
        };
        let token_expired = async {
            match self.expiry.and_then(|expiry| expiry.token) {
                Some(at) => env.sleep(at.saturating_sub(env.now())).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            revocation = admitted.revoked() => End::Revoked(revocation),
            () = token_expired => End::Expired,
        }
    }
}

// === impl Client ===

impl Client {
    pub(super) fn new(caller: Caller) -> Self {
        Self {
            caller,
            meter: None,
            has_fetched: false,
            is_relayed: false,
            upstreams: None,
        }
    }

    /// Sets the client id from a request, and updates the bans and quotas that apply.
    pub(super) fn set_id(&mut self, session: &Session, client_id: &str) {
        if *self.caller.client_id == *client_id {
            return;
        }
        // The id is copied, because the caller outlives the frame.
        self.caller.client_id = Arc::from(client_id);
        if let Some(admitted) = &session.admitted {
            admitted.set_client_id(&self.caller.client_id);
        }
        if let Some(meter) = &self.meter {
            meter.set_client_id(&self.caller.client_id);
        }
    }

    /// Counts the connection against its quotas, once.
    pub(super) fn start_metering(&mut self, context: &Context) -> Result<(), End> {
        if self.meter.is_none() && !self.is_relayed {
            self.meter = Some(context.broker.quotas().connect(&self.caller)?);
        }
        Ok(())
    }
}
