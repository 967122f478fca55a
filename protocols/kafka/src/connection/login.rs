//! The login of a connection, according to the listener's security protocol.
//!
//! ```text
//!  PLAINTEXT, SSL   no request: the client is its certificate's user, or anonymous
//!
//!  SASL_*           ApiVersions ─► SaslHandshake v1 ─► SaslAuthenticate … ─┬─► logged in
//!                   (optional)     SaslHandshake v0 ─► raw tokens … ───────┘       │
//!                                       ▲                                          │
//!                                       └──────── re-authentication (KIP-368) ─────┘
//! ```
//!
//! Any other request closes the connection before its body is decoded. Frames are small, and those
//! of a first login take nothing from the request memory that logged-in clients share. Each response
//! is written before the next frame is read, so a login holds one frame and one response at most.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ApiKey, ApiVersionsResponse, SaslAuthenticateRequest, SaslAuthenticateResponse,
        SaslHandshakeRequest, SaslHandshakeResponse,
    },
    protocol::{Decodable, Encodable, HeaderVersion, StrBytes},
};
use mainstem_broker_kafka::{
    ErrorCode,
    security::{Login, LoginError, SaslStep, Security},
};
use mainstem_config::SaslMechanism;
use mainstem_net::{CertifiedName, PendingLogin};
use tokio::io::AsyncRead;

use super::{End, Outcome, QueuedResponse, Request, RequestReader, Served, session::Session};
use crate::{access::Access, chain::Chain, handlers, header::Prefix};

/// The first version of SaslHandshake that is followed by SaslAuthenticate, not by raw tokens.
const AUTHENTICATE_FROM: i16 = 1;

/// A client's message in a SASL exchange.
struct Token {
    bytes: Bytes,
    /// The SaslAuthenticate request that carried it; `None` for a raw token.
    request: Option<Request>,
}

// === impl RequestReader ===

impl<R: AsyncRead + Unpin> RequestReader<'_, R> {
    /// Runs the first login, which must complete within `limit`.
    pub(super) async fn log_in(
        &mut self,
        pending: PendingLogin,
        limit: Duration,
    ) -> Result<Session, End> {
        let shared = self.shared;
        let context = &shared.context;
        let Some(security) = context.broker.security() else {
            return Ok(Session::default());
        };
        let login = async {
            if !context
                .config
                .listener_protocol(&shared.listener)
                .has_sasl()
            {
                return self.log_in_without_sasl(security, &pending).await;
            }
            let (handshake, asked) = self.handshake(security).await?;
            self.sasl(security, handshake, asked, None).await
        };
        let login = context.env.timeout(limit, login).await;
        login.unwrap_or(Err(End::LoginTimeout))
    }

    /// Runs a re-authentication of the same user, which starts with the frame `handshake`.
    pub(super) async fn reauthenticate(
        &mut self,
        handshake: Bytes,
        mechanism: SaslMechanism,
    ) -> Result<Session, End> {
        let context = &self.shared.context;
        let Some(security) = context.broker.security() else {
            return Ok(Session::default());
        };
        let request = self.identify(&Session::default(), &handshake)?;
        let asked = self.mechanism_of(request, handshake)?;
        let limit = Duration::from_millis(context.config.security.login_timeout_ms);
        let login = self.sasl(security, request, asked, Some(mechanism));
        let login = context.env.timeout(limit, login).await;
        login.unwrap_or(Err(End::LoginTimeout))
    }

    async fn log_in_without_sasl(
        &mut self,
        security: &Security,
        pending: &PendingLogin,
    ) -> Result<Session, End> {
        let began = self.shared.context.env.now();
        let authenticator = security.authenticator();
        let caller = &self.client.caller;
        let login = match &pending.certificate_user {
            Some(name) => authenticator.certificate(caller, name).await?,
            None => Login::anonymous(),
        };
        let names = &pending.certificate_names;
        Ok(self.admit(security, &login, names, began).await?)
    }

    async fn admit(
        &mut self,
        security: &Security,
        login: &Login,
        certificate_names: &[CertifiedName],
        began: Duration,
    ) -> Result<Session, LoginError> {
        // A broker serves a channel with the rights at the time of opening, so changed rights need
        // new channels. No request is in flight here.
        if let Some(upstreams) = &self.client.upstreams
            && (login.rights != self.client.caller.login_rights
                || login.user_id.map(|id| id.0) != self.client.caller.user_id)
        {
            upstreams.close();
        }
        let admitted = Session::admit(security, &mut self.client.caller, login, certificate_names);
        if admitted.is_err() {
            security.authenticator().delay_failure(began).await;
        }
        admitted
    }

    /// Answers ApiVersions until the client sends a SaslHandshake.
    async fn handshake(
        &mut self,
        security: &Security,
    ) -> Result<(Request, Option<SaslMechanism>), End> {
        loop {
            let (request, frame) = self.next_request(security).await?;
            match request.api().key {
                ApiKey::SaslHandshake => return Ok((request, self.mechanism_of(request, frame)?)),
                ApiKey::ApiVersions => {}
                _ => return Err(self.out_of_order(security, request).await),
            }
            let served = match request.unsupported(&self.shared.context)? {
                Some(fallback) => fallback,
                None => {
                    let (body, _) = request.body(frame)?;
                    let call = self.shared.call(self.client, request);
                    Box::pin(handlers::serve(&call, request.correlation, body)).await?
                }
            };
            self.send(request, served).await?;
        }
    }

    /// Returns the mechanism that a SaslHandshake asks for, or `None` if that mechanism is not
    /// enabled.
    fn mechanism_of(&self, request: Request, frame: Bytes) -> Result<Option<SaslMechanism>, End> {
        let asked: SaslHandshakeRequest = self.decode(request, frame)?;
        let enabled = &self.shared.context.config.security.mechanisms;
        let mechanism = SaslMechanism::from_name(&asked.mechanism);
        Ok(mechanism.filter(|one| enabled.contains(one)))
    }

    /// Answers a SaslHandshake and runs the exchange. `present` is the mechanism of the login that
    /// is being renewed.
    async fn sasl(
        &mut self,
        security: &Security,
        handshake: Request,
        asked: Option<SaslMechanism>,
        present: Option<SaslMechanism>,
    ) -> Result<Session, End> {
        let mechanism = self.answer_handshake(security, handshake, asked).await?;
        let authenticator = security.authenticator();
        let mut exchange = authenticator.sasl(&self.client.caller, mechanism);

        loop {
            let token = self.next_token(security, handshake).await?;
            let began = self.shared.context.env.now();
            if present.is_some_and(|present| present != mechanism) {
                let caller = &self.client.caller;
                authenticator.reject(caller, "other_mechanism", began).await;
                let end = End::Renewal("the mechanism must not change");
                return Err(self.fail(&token, end).await);
            }

            let (login, response) = match exchange.step(&token.bytes).await {
                Ok(SaslStep::Done { login, response }) => (login, response),
                Ok(SaslStep::Challenge(challenge)) => {
                    self.answer(handshake, &token, challenge, 0).await?;
                    continue;
                }
                Err(error) => return Err(self.fail(&token, error.into()).await),
            };

            if present.is_some() && login.principal != self.client.caller.principal {
                let caller = &self.client.caller;
                authenticator.reject(caller, "other_user", began).await;
                let end = End::Renewal("the user must not change");
                return Err(self.fail(&token, end).await);
            }

            // A SASL listener asks for no client certificate.
            let mut session = match self.admit(security, &login, &[], began).await {
                Ok(session) => session,
                Err(error) => return Err(self.fail(&token, error.into()).await),
            };
            self.client.start_metering(&self.shared.context)?;
            let lifetime_ms = session.limit(&self.shared.context, mechanism, &login);
            self.answer(handshake, &token, response, lifetime_ms)
                .await?;
            return Ok(session);
        }
    }

    async fn answer_handshake(
        &mut self,
        security: &Security,
        handshake: Request,
        asked: Option<SaslMechanism>,
    ) -> Result<SaslMechanism, End> {
        let enabled = &self.shared.context.config.security.mechanisms;
        let names = enabled
            .iter()
            .map(|one| StrBytes::from_static_str(one.name()))
            .collect();
        let mut response = SaslHandshakeResponse::default().with_mechanisms(names);
        if asked.is_none() {
            let authenticator = security.authenticator();
            let caller = &self.client.caller;
            let rejected = authenticator.reject(caller, "unknown_mechanism", handshake.began);
            rejected.await;
            response.error_code = self.code(handshake, ErrorCode::UnsupportedSaslMechanism);
        }
        self.respond(handshake, response).await?;
        asked.ok_or(End::Mechanism)
    }

    async fn next_token(&mut self, security: &Security, handshake: Request) -> Result<Token, End> {
        if handshake.version < AUTHENTICATE_FROM {
            return Ok(Token {
                bytes: self.next_frame().await?,
                request: None,
            });
        }

        let (request, frame) = self.next_request(security).await?;
        if request.api().key == ApiKey::SaslAuthenticate {
            let asked: SaslAuthenticateRequest = self.decode(request, frame)?;
            return Ok(Token {
                bytes: asked.auth_bytes,
                request: Some(request),
            });
        }

        request.unsupported(&self.shared.context)?;
        let end = self.out_of_order(security, request).await;
        let code = self.code(request, ErrorCode::IllegalSaslState);
        if request.api().key == ApiKey::SaslHandshake {
            let response = SaslHandshakeResponse::default().with_error_code(code);
            self.respond(request, response).await?;
        } else if request.api().serves(request.version) {
            let response = ApiVersionsResponse::default().with_error_code(code);
            self.respond(request, response).await?;
        }
        Err(end)
    }

    /// Reads the next request, and fails unless the API needs no login.
    async fn next_request(&mut self, security: &Security) -> Result<(Request, Bytes), End> {
        let frame = self.next_frame().await?;
        let request = self.identify(&Session::default(), &frame)?;
        match request.api().access {
            Access::Open => Ok((request, frame)),
            Access::Login | Access::Needs(_) => Err(self.out_of_order(security, request).await),
        }
    }

    async fn next_frame(&mut self) -> Result<Bytes, End> {
        let bytes_max = self.shared.context.config.security.login_request_bytes_max;
        tokio::select! {
            biased;
            () = self.shared.drain.cancelled() => Err(End::Drain),
            frame = self.frames.next_of_login(bytes_max) => Ok(frame?),
        }
    }

    async fn out_of_order(&mut self, security: &Security, request: Request) -> End {
        let authenticator = security.authenticator();
        let caller = &self.client.caller;
        let rejected = authenticator.reject(caller, "no_login", request.began);
        rejected.await;
        End::NoLogin(request.api().name)
    }

    fn decode<T: Decodable>(&self, request: Request, frame: Bytes) -> Result<T, End> {
        request.unsupported(&self.shared.context)?;
        let (body, _) = request.body(frame)?;
        Ok(handlers::decode(request.version, body)?)
    }

    /// Counts an error and returns the code's number. The error is logged when the connection ends.
    fn code(&self, request: Request, code: ErrorCode) -> i16 {
        self.shared.context.metrics.error(request.index, code);
        code.code()
    }

    /// Sends the server's message of a SASL exchange, in the same form as the client's message.
    async fn answer(
        &mut self,
        handshake: Request,
        token: &Token,
        message: Bytes,
        lifetime_ms: i64,
    ) -> Result<(), End> {
        let Some(request) = token.request else {
            let mut frame = BytesMut::with_capacity(4 + message.len());
            frame.put_u32(message.len() as u32);
            frame.put_slice(&message);
            let served = Served::ready(Outcome::Send(Chain::from(frame.freeze())));
            return self.send(handshake, served).await;
        };
        let response = SaslAuthenticateResponse::default()
            .with_error_message(None)
            .with_auth_bytes(message)
            .with_session_lifetime_ms(lifetime_ms);
        self.respond(request, response).await
    }

    /// Reports a failed login to the client. Raw tokens cannot carry an error. A busy node only
    /// closes the connection, because clients retry after a close but give up after an error code.
    async fn fail(&mut self, token: &Token, end: End) -> End {
        if matches!(end, End::Login(LoginError::Busy | LoginError::Unavailable)) {
            return end;
        }
        let Some(request) = token.request else {
            return end;
        };

        let response = SaslAuthenticateResponse::default()
            .with_error_code(self.code(request, ErrorCode::SaslAuthenticationFailed))
            .with_error_message(Some(StrBytes::from_string(end.to_string())));
        self.respond(request, response).await.err().unwrap_or(end)
    }

    async fn respond<T: Encodable + HeaderVersion>(
        &mut self,
        request: Request,
        response: T,
    ) -> Result<(), End> {
        let chain = handlers::encode(request.version, request.correlation, &response)?;
        let served = Served::ready(Outcome::Send(chain));
        self.send(request, served).await
    }

    /// Queues a response and waits until the response is written.
    async fn send(&mut self, request: Request, served: Served) -> Result<(), End> {
        let memory = self.frames.empty_memory();
        let place = self.answers.reserve().await.map_err(|_| End::Drain)?;
        self.shared.in_flight.add(0);
        place.send(QueuedResponse::new(request, served, memory));
        self.shared.in_flight.idle().await;
        Ok(())
    }
}

/// Whether a frame is a SaslHandshake request.
pub(super) fn is_handshake(frame: &[u8]) -> bool {
    Prefix::parse(frame).is_ok_and(|prefix| prefix.key == ApiKey::SaslHandshake as i16)
}
