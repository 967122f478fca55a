//! One connection for a series of requests, such as the pages of a long read.

use bytes::Bytes;
use hyper::{Request, Response};
use mainstem_env::Env;

use super::{HttpError, Limits, Server, pool::Connection};

/// A connection to one server, which the first request opens and later requests reuse.
///
/// The server may have closed the connection, so a request that fails on a reused connection is
/// sent again on a new one. Every request must therefore be safe to repeat.
pub struct KeptConnection {
    env: Env,
    server: Server,
    /// The open connection, with the port that it has reached.
    idle: Option<(Connection, u16)>,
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
        let sent = Box::pin(self.send_without_deadline(request, limits.response_bytes_max));
        let response = env.timeout(limits.wait_max, sent).await;
        response.unwrap_or(Err(HttpError::Timeout(limits.wait_max)))
    }

    async fn send_without_deadline(
        &mut self,
        request: Request<Bytes>,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        if let Some((connection, port)) = self.idle.take()
            && connection.is_usable(self.env.now())
        {
            match self
                .call(connection, port, request.clone(), bytes_max)
                .await
            {
                Err(HttpError::Http(_)) => {}
                response => return response,
            }
        }

        let (stream, port) = self.server.open(&self.env).await?;
        let connection = Connection::open(&self.env, stream).await?;
        self.call(connection, port, request, bytes_max).await
    }

    async fn call(
        &mut self,
        mut connection: Connection,
        port: u16,
        mut request: Request<Bytes>,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        self.server.add_headers(&mut request, port)?;
        let response = connection.call(&self.env, request, bytes_max).await?;
        self.idle = Some((connection, port));
        Ok(response)
    }
}
