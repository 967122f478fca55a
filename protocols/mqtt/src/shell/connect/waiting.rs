//! Watches a client whose CONNECT waits in the broker's queue after the login.
//!
//! The wait has no time limit, so the login may be revoked meanwhile, the node may begin to drain,
//! and the client may leave. The broker polls [`Waiter::rejected`] during the wait and once more at
//! its end, and never for a CONNECT that does not wait.
//!
//! A CONNECT that is already claiming its session is not rejected. It gets its CONNACK, and is
//! closed before any packet is served. A waiting CONNECT holds no memory for logins: it has dropped
//! its password and its user properties, and keeps only the will, as its session does later.

use std::{
    future::poll_fn,
    io,
    pin::{Pin, pin},
    task::{Context as TaskContext, Poll, ready},
};

use mainstem_broker::security::{LoginError, Revocation};
use mainstem_env::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{
    check_node,
    handshake::{HALF_CLOSE_GRACE, Handshake},
    login::login_error,
    rejection::Rejected,
};
use crate::{
    codec::{Connect, DecodeError, ReasonCode, Utf8Str},
    shell::{Context, end::End, guard::Guard},
};

const TOKEN_EXPIRED: DecodeError = DecodeError::new(
    ReasonCode::BAD_USER_NAME_OR_PASSWORD,
    "the token has expired",
);

/// A client that has logged in and has no session yet.
pub(super) struct Waiter<'a, 'c> {
    pub(super) context: &'c Context,
    pub(super) connect: &'a Connect,
    /// Only the connection's task takes this lock, and never across an await.
    pub(super) handshake: Mutex<&'a mut Handshake<'c>>,
    pub(super) drain: &'a CancellationToken,
}

// === impl Waiter ===

impl Waiter<'_, '_> {
    /// Runs a `step` that must not be dropped. If the node is isolated meanwhile, the step may wait
    /// for long, so the client is sent away at once.
    pub(super) async fn finish<T>(&self, mut step: Pin<&mut impl Future<Output = T>>) -> T {
        if let Some(result) = self.drain.run_until_cancelled(step.as_mut()).await {
            return result;
        }

        if self.context.broker.is_isolated() {
            let shutdown =
                poll_fn(|task| Pin::new(&mut *self.handshake.lock().stream).poll_shutdown(task));
            // After an error, the connection is gone already.
            let _ = shutdown.await;
        }
        step.await
    }

    /// Returns the rejection of a CONNECT after its login, and remembers it for operators.
    pub(super) fn reject(&self, error: DecodeError) -> Rejected {
        let handshake = self.handshake.lock();
        let user = self.connect.username.as_ref().map(Utf8Str::as_str);
        let mqtt = self.context.broker.mqtt();
        mqtt.note_rejection(&handshake.client_id, user, handshake.address, error.what);

        Rejected::of_client(self.connect, error)
    }

    /// Completes when the client must not get a session, or no longer wants one. Every poll checks
    /// the login anew. `guard` is `None` without security.
    pub(super) async fn rejected(&self, mut guard: Option<&mut Guard>) -> Rejected {
        let mut drained = pin!(self.drain.cancelled());
        let mut grace = Some(self.context.env.sleep(HALF_CLOSE_GRACE));

        poll_fn(|task| {
            if let Some(guard) = &mut guard
                && let Poll::Ready(error) = self.poll_denied(guard, task)
            {
                return Poll::Ready(self.reject(error));
            }
            if let Err(error) = check_node(self.context) {
                return Poll::Ready(self.reject(error));
            }
            if drained.as_mut().poll(task).is_ready() {
                return Poll::Ready(Rejected::Ended("shutdown"));
            }
            self.poll_stream_ended(&mut grace, task)
        })
        .await
    }

    /// Returns `Ready` once the login is banned, revoked or expired.
    fn poll_denied(&self, guard: &mut Guard, task: &mut TaskContext<'_>) -> Poll<DecodeError> {
        // The task that revokes live connections may not have reached this one yet.
        let end = match guard.revocation() {
            Some(revocation) => End::Revoked(revocation),
            None => ready!(guard.poll_end(&self.context.env, task)),
        };

        Poll::Ready(match end {
            End::Revoked(Revocation::Banned) => login_error(LoginError::Banned),
            End::Revoked(Revocation::Certificate) => login_error(LoginError::Revoked),
            End::Revoked(Revocation::Removed | Revocation::PasswordChanged) => {
                login_error(LoginError::BadCredentials)
            }
            _ => TOKEN_EXPIRED,
        })
    }

    /// Returns `Ready` once a CRL has closed the stream, or the client has closed it without sending
    /// anything after CONNECT. `grace` is the timer before which a closed client is still served.
    fn poll_stream_ended(
        &self,
        grace: &mut Option<BoxFuture<'static, ()>>,
        task: &mut TaskContext<'_>,
    ) -> Poll<Rejected> {
        let mut handshake = self.handshake.lock();

        // Every call on the stream of a revoked certificate fails, and a flush consumes no input.
        if let Poll::Ready(Err(error)) = Pin::new(&mut *handshake.stream).poll_flush(task)
            && error.kind() == io::ErrorKind::ConnectionAborted
        {
            return Poll::Ready(Rejected::of_stream(&error));
        }

        if let Some(timer) = grace {
            ready!(timer.as_mut().poll(task));
            *grace = None;
        }
        handshake.poll_closed(task)
    }
}
