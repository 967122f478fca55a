//! One connection for a series of requests, such as the pages of a long read.

use bytes::Bytes;
use hyper::{Request, Response};
use mainstem_env::Env;
use reqwest::Client;

use super::{HttpError, Limits, Server, exchange, within};

/// A connection to one server, which the first request opens and later requests reuse.
///
/// The server may have closed the connection, so a request that fails on a reused connection is
/// sent again on a new one. Every request after the first must therefore be safe to repeat.
pub struct KeptConnection {
    env: Env,
    server: Server,
    /// The client that got the last response, and so holds the connection.
    idle: Option<Client>,
}

impl KeptConnection {
    pub fn new(env: Env, server: Server) -> Self {
        Self {
            env,
            server,
            idle: None,
        }
    }

    /// Like [`Server::send`].
    ///
    /// # Errors
    /// No complete response has arrived within the limits.
    pub async fn send(
        &mut self,
        request: Request<Bytes>,
        limits: Limits,
    ) -> Result<Response<Bytes>, HttpError> {
        let env = self.env.clone();
        let sent = self.send_without_deadline(request, limits);
        let response = within(&env, limits.wait_max, sent).await;

        // A task of reqwest returns the connection to the client. It must run before the next
        // request, which would otherwise open a second connection.
        tokio::task::yield_now().await;
        response
    }

    async fn send_without_deadline(
        &mut self,
        request: Request<Bytes>,
        limits: Limits,
    ) -> Result<Response<Bytes>, HttpError> {
        let url = self.server.url(request.uri())?;
        let bytes_max = limits.response_bytes_max;
        if let Some(client) = self.idle.take() {
            match exchange(&client, url.clone(), request.clone(), bytes_max).await {
                Err(HttpError::Http(_)) => {}
                response => {
                    self.idle = Some(client);
                    return response;
                }
            }
        }

        let client = self.server.client(&url, limits)?;
        let response = exchange(&client, url, request, bytes_max).await?;
        self.idle = Some(client);
        Ok(response)
    }
}
