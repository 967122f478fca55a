//! Loads the secrets that logins need from outside the cluster: the bootstrap password and the
//! token keys.

use std::{io, path::Path};

use mainstem_broker_core::core::SecurityError;
use mainstem_config::{Config, PasswordFileError, SecurityConfig, password_of_file};
use mainstem_env::Env;
use ring::hmac;
use zeroize::Zeroizing;

use super::{HttpsGet, HttpsPost, fingerprints::ServiceFiles, tokens::Tokens};

/// The maximum size of the password file and of a JWKS file.
const FILE_BYTES_MAX: usize = 1 << 20;
/// The minimum length of the JWT secret (RFC 7518, section 3.2). Anyone with a token could search
/// for a shorter secret.
const JWT_SECRET_BYTES_MIN: usize = 32;

/// The reason why a file with a secret or with keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum SecretError {
    #[error("security needs a password for the bootstrap user")]
    NoBootstrapPassword,
    #[error("the node is shutting down")]
    ShuttingDown,
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Password(#[from] PasswordFileError),
    #[error("the secret must have at least {JWT_SECRET_BYTES_MIN} bytes")]
    ShortSecret,
}

/// The bootstrap password and the token keys. These are read first, so that a bad file fails the
/// start early.
pub struct LoginSecrets {
    pub(super) bootstrap_password: Zeroizing<Vec<u8>>,
    pub(super) tokens: Option<Tokens>,
    pub(super) service: Option<HttpsPost>,
    pub(super) service_files: ServiceFiles,
}

// === impl LoginSecrets ===

impl LoginSecrets {
    /// Loads the secrets. Returns `None` without security.
    ///
    /// # Errors
    /// The password file or a JWKS file cannot be used.
    pub async fn load(
        env: &Env,
        config: &Config,
        https_get: HttpsGet,
    ) -> Result<Option<Self>, SecurityError> {
        let config = &config.security;
        if !config.enable {
            return Ok(None);
        }
        Ok(Some(Self {
            bootstrap_password: bootstrap_password(env, config).await?,
            tokens: Tokens::load(env, config, https_get).await?,
            service: None,
            service_files: ServiceFiles::read(env, config).await,
        }))
    }

    /// Sets the function that calls the login service, if there is one.
    #[must_use]
    pub fn with_service(self, post: Option<HttpsPost>) -> Self {
        Self {
            service: post,
            ..self
        }
    }

    /// Reads only the bootstrap password and the JWT secret, if security is on.
    ///
    /// # Errors
    /// The password file or the secret file cannot be used.
    pub async fn check_password_file(env: &Env, config: &Config) -> Result<(), SecurityError> {
        if config.security.enable {
            bootstrap_password(env, &config.security).await?;
            jwt_secret(env, &config.security).await?;
        }
        Ok(())
    }
}

async fn bootstrap_password(
    env: &Env,
    config: &SecurityConfig,
) -> Result<Zeroizing<Vec<u8>>, SecurityError> {
    let path = config.bootstrap_password_file.as_deref();
    let password = match path {
        Some(path) => read_password(env, path).await,
        None => Err(SecretError::NoBootstrapPassword),
    };
    password.map_err(|error| SecurityError::Unusable {
        key: "mainstem.bootstrap.password.file",
        location: path.map_or("not set".to_owned(), |path| path.display().to_string()),
        reason: error.to_string(),
    })
}

/// The key of HS256 tokens, if there is one.
pub(super) async fn jwt_secret(
    env: &Env,
    config: &SecurityConfig,
) -> Result<Option<hmac::Key>, SecurityError> {
    let Some(path) = &config.jwt_secret_file else {
        return Ok(None);
    };
    let unusable = |error: SecretError| SecurityError::Unusable {
        key: "mainstem.auth.jwt.secret.file",
        location: path.display().to_string(),
        reason: error.to_string(),
    };
    let secret = read_password(env, path).await.map_err(unusable)?;
    if secret.len() < JWT_SECRET_BYTES_MIN {
        return Err(unusable(SecretError::ShortSecret));
    }
    Ok(Some(hmac::Key::new(hmac::HMAC_SHA256, &secret)))
}

pub(super) async fn read_file(env: &Env, path: &Path) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let fs = env.fs.clone();
    let path = path.to_owned();
    let read = env
        .blocking("read secret", move || fs.read(&path, FILE_BYTES_MAX))
        .await
        .ok_or(SecretError::ShuttingDown)?;
    Ok(Zeroizing::new(read?))
}

async fn read_password(env: &Env, path: &Path) -> Result<Zeroizing<Vec<u8>>, SecretError> {
    let file = read_file(env, path).await?;
    Ok(Zeroizing::new(password_of_file(&file)?.to_vec()))
}
