//! The login of a live connection: its revocation, the expiry of its token, and re-authentication
//! (4.12.1).

use std::{
    sync::Arc,
    task::{Context as TaskContext, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker::{
    Caller,
    security::{
        Admitted, LoginError, PasswordAge, PasswordId, Revocation, SaslExchange, SaslStep, Security,
    },
};
use mainstem_config::SaslMechanism;
use mainstem_env::{BoxFuture, Env};

use super::end::End;
use crate::{
    codec::{Auth, DecodeError, ReasonCode},
    machine::AuthFlow,
};

/// The interval at which a token's expiry is compared with the wall clock, which may be set at any
/// time.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Watches the login of a connection, which ends when the login is revoked or expires.
pub(crate) struct Guard {
    admitted: Admitted,
    /// The wall time at which the login's token expires. `None` if the login does not expire.
    expires_at_ms: Option<i64>,
    expiry_timer: Option<BoxFuture<'static, ()>>,
    reauthentication: Option<Box<Reauthentication>>,
}

/// The re-authentication of a connection that began with enhanced authentication. During an
/// exchange, other packets are handled under the existing login.
pub(crate) struct Reauthentication {
    security: Security,
    caller: Caller,
    mechanism: SaslMechanism,
    flow: AuthFlow,
    /// The SASL exchange, while it waits for the client's answer to a challenge.
    exchange: Option<SaslExchange>,
    /// The verification of the client's last message.
    step: Option<BoxFuture<'static, Result<Verified, LoginError>>>,
}

enum Verified {
    Challenge(Box<SaslExchange>, Bytes),
    Done(Bytes, Option<PasswordId>),
}

// === impl Guard ===

impl Guard {
    pub(crate) fn new(admitted: Admitted, expires_at_ms: Option<i64>) -> Self {
        Self {
            admitted,
            expires_at_ms,
            expiry_timer: None,
            reauthentication: None,
        }
    }

    /// Enables re-authentication for a connection that has logged in through `flow`.
    pub(crate) fn allow_reauthentication(
        &mut self,
        security: &Security,
        caller: &Caller,
        mechanism: SaslMechanism,
        flow: AuthFlow,
    ) {
        self.reauthentication = Some(Box::new(Reauthentication {
            security: security.clone(),
            caller: caller.clone(),
            mechanism,
            flow,
            exchange: None,
            step: None,
        }));
    }

    /// Sets the client id that the broker has assigned, because a ban may name that id.
    pub(crate) fn set_client_id(&mut self, client_id: &Arc<str>) {
        self.admitted.set_client_id(client_id);
        if let Some(reauthentication) = &mut self.reauthentication {
            reauthentication.caller.client_id = client_id.clone();
        }
    }

    /// `None` if the connection began without enhanced authentication.
    pub(crate) fn reauthentication(&mut self) -> Option<&mut Reauthentication> {
        self.reauthentication.as_deref_mut()
    }

    /// Polls a re-authentication for the AUTH to send, or for the reason to end the connection.
    pub(crate) fn poll_answer(&mut self, task: &mut TaskContext<'_>) -> Poll<Result<Auth, End>> {
        match &mut self.reauthentication {
            Some(reauthentication) => reauthentication.poll_answer(&self.admitted, task),
            None => Poll::Pending,
        }
    }

    pub(crate) fn password_age(&self) -> PasswordAge {
        self.admitted.password_age()
    }

    /// Checks the login against the current users and bans.
    pub(crate) fn revocation(&self) -> Option<Revocation> {
        self.admitted.check()
    }

    /// Returns `Ready` when the login is revoked or its token has expired.
    pub(crate) fn poll_end(&mut self, env: &Env, task: &mut TaskContext<'_>) -> Poll<End> {
        if let Poll::Ready(revocation) = self.admitted.poll_revoked(task) {
            return Poll::Ready(End::Revoked(revocation));
        }
        let Some(expires_at_ms) = self.expires_at_ms else {
            return Poll::Pending;
        };
        loop {
            let left_ms = expires_at_ms.saturating_sub(env.host_wall_ms());
            if left_ms <= 0 {
                return Poll::Ready(End::TokenExpired);
            }
            let left = Duration::from_millis(left_ms.unsigned_abs());
            let sleep = || env.sleep(left.min(EXPIRY_CHECK_INTERVAL));
            let timer = self.expiry_timer.get_or_insert_with(sleep);
            ready!(timer.as_mut().poll(task));
            self.expiry_timer = None;
        }
    }
}

// === impl Reauthentication ===

impl Reauthentication {
    /// Starts to verify an AUTH from the client. [`Guard::poll_answer`] returns the answer.
    ///
    /// # Errors
    /// See [`AuthFlow::packet`].
    pub(crate) fn packet(&mut self, auth: &Auth, now: Duration) -> Result<(), DecodeError> {
        self.flow.packet(auth)?;
        let security = self.security.clone();
        let caller = self.caller.clone();
        let begin = || security.authenticator().sasl(&caller, self.mechanism);
        let exchange = self.exchange.take().unwrap_or_else(begin);
        let data = auth.data().unwrap_or_default();
        self.step = Some(Box::pin(verify(security, caller, exchange, data, now)));
        Ok(())
    }

    fn poll_answer(
        &mut self,
        admitted: &Admitted,
        task: &mut TaskContext<'_>,
    ) -> Poll<Result<Auth, End>> {
        let Some(step) = &mut self.step else {
            return Poll::Pending;
        };
        let verified = ready!(step.as_mut().poll(task));
        self.step = None;
        let answer = match verified {
            Ok(Verified::Challenge(exchange, challenge)) => {
                self.exchange = Some(*exchange);
                self.flow.challenge(&challenge)
            }
            Ok(Verified::Done(response, password_id)) => {
                admitted.set_password_id(password_id);
                self.flow.succeed(&response)
            }
            Err(LoginError::Busy | LoginError::Unavailable) => Err(DecodeError::new(
                ReasonCode::SERVER_BUSY,
                "too many logins are waiting",
            )),
            // DISCONNECT has neither 0x86 nor 0x8A (table 3-13).
            Err(LoginError::BadCredentials | LoginError::Banned | LoginError::Revoked) => Err(
                DecodeError::new(ReasonCode::NOT_AUTHORIZED, "re-authentication failed"),
            ),
        };
        Poll::Ready(answer.map_err(End::Protocol))
    }
}

async fn verify(
    security: Security,
    caller: Caller,
    mut exchange: SaslExchange,
    data: Bytes,
    began: Duration,
) -> Result<Verified, LoginError> {
    let (login, response) = match exchange.step(&data).await? {
        SaslStep::Challenge(data) => return Ok(Verified::Challenge(Box::new(exchange), data)),
        SaslStep::Done { login, response } => (login, response),
    };
    let authenticator = security.authenticator();
    if login.principal != caller.principal {
        authenticator.reject(&caller, "another_user", began).await;
        return Err(LoginError::BadCredentials);
    }
    // The first admission stays in force, because a user that was removed and added again is a
    // different user.
    if let Err(error) = security.admission().admit(&caller, &login) {
        authenticator.delay_failure(began).await;
        return Err(error);
    }
    Ok(Verified::Done(response, login.password_id))
}
