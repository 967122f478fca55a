//! An S3 bucket as an object store.

use std::{error::Error, ops::Range, time::Duration};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env};
use object_store::{
    ClientConfigKey, MultipartId, ObjectStoreExt, PutPayload, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey},
    list::{PaginatedListOptions, PaginatedListStore},
    multipart::{MultipartStore, PartId},
    path::Path,
};

use super::{Object, PART_BYTES, Page, Store, StoreError, Upload};

/// How long the abort of an upload may take. What it leaves needs a lifecycle rule.
const ABORT_LIMIT: Duration = Duration::from_secs(15);

/// The library's own limit on a request, above any that [`super::TimedStore`] sets.
const LIBRARY_TIMEOUT: &str = "1h";

/// Characters of a reason that are kept.
const REASON_CHARS_MAX: usize = 200;

/// Which bucket, and how it is reached. It has no `Debug`, because of the keys.
#[derive(Clone, Copy)]
pub struct S3Options<'a> {
    /// The bucket, which must exist.
    pub bucket: &'a str,
    /// The prefix of all keys, with no slash at either end; may be empty.
    pub prefix: &'a str,
    /// The server; `None` for AWS.
    pub endpoint: Option<&'a str>,
    /// The bucket's region.
    pub region: &'a str,
    /// Where credentials come from.
    pub keys: S3Keys<'a>,
}

/// The credentials for S3.
#[derive(Clone, Copy)]
pub enum S3Keys<'a> {
    /// These, and no other source is asked.
    Static {
        /// The access key id.
        id: &'a str,
        /// The secret access key.
        secret: &'a str,
    },
    /// The `AWS_*` variables; without keys there, the role of the pod, task or instance.
    Environment,
}

/// A prefix of a bucket. It needs a tokio runtime, and so does not run in the simulation.
pub struct S3Store {
    env: Env,
    client: AmazonS3,
    /// Empty, or ends with a slash.
    prefix: String,
}

/// An object of less than a part is one request; a larger one is a multipart upload.
struct S3Upload {
    env: Env,
    client: AmazonS3,
    path: Path,
    /// Less than a part, not sent yet.
    buffered: Vec<Bytes>,
    buffered_bytes: u64,
    /// The multipart upload in flight.
    id: Option<MultipartId>,
    parts: Vec<PartId>,
}

// === impl S3Store ===

impl S3Store {
    /// Creates the client, and sends no request. It reads the system's CA certificates, which blocks.
    pub fn new(env: Env, options: S3Options<'_>) -> Result<Self, StoreError> {
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, which we forgo"
        )]
        let provider = rustls::crypto::ring::default_provider();
        // An error means that it is installed already.
        let _ = provider.install_default();
        let mut builder = match options.keys {
            S3Keys::Static { id, secret } => AmazonS3Builder::new()
                .with_access_key_id(id)
                .with_secret_access_key(secret),
            S3Keys::Environment => AmazonS3Builder::from_env(),
        };
        // Always set, so that no variable sends the records elsewhere.
        let aws = format!("https://s3.{}.amazonaws.com", options.region);
        let endpoint = options.endpoint.unwrap_or(&aws);
        check_signable(&builder, endpoint)?;
        let is_plain = endpoint.starts_with("http://");
        if is_plain {
            // No `HTTP_PROXY` gets unencrypted records: only a proxy of our own turns that variable off.
            builder = builder
                .with_proxy_url(endpoint)
                .with_proxy_excludes("*,0.0.0.0/0,::/0");
        }
        if is_plain && matches!(options.keys, S3Keys::Static { .. }) {
            let key = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
            builder = builder.with_config(key, "true");
        }
        let timeout = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
        let client = builder
            .with_config(AmazonS3ConfigKey::S3Endpoint, endpoint)
            .with_config(timeout, LIBRARY_TIMEOUT)
            .with_virtual_hosted_style_request(false)
            .with_allow_http(is_plain)
            .with_region(options.region)
            .with_bucket_name(options.bucket)
            // Signing a part would hash 16 MiB on an async worker; every upload is read back.
            .with_unsigned_payload(true)
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig {
                max_retries: 0,
                ..RetryConfig::default()
            })
            .build();
        Ok(Self {
            env,
            client: client.map_err(unavailable)?,
            prefix: match options.prefix {
                "" => String::new(),
                prefix => format!("{prefix}/"),
            },
        })
    }

    fn path(&self, key: &str) -> Result<Path, StoreError> {
        let full = format!("{}{key}", self.prefix);
        let path = Path::parse(&full).ok();
        path.filter(|path| !key.is_empty() && path.as_ref() == full)
            .ok_or_else(|| StoreError::invalid_key(key))
    }
}

impl Store for S3Store {
    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            let put = self.client.put(&self.path(key)?, bytes.into()).await;
            put.map(drop).map_err(unavailable)
        })
    }

    fn upload<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Box<dyn Upload>, StoreError>> {
        Box::pin(async move {
            Ok(Box::new(S3Upload {
                env: self.env.clone(),
                client: self.client.clone(),
                path: self.path(key)?,
                buffered: Vec::new(),
                buffered_bytes: 0,
                id: None,
                parts: Vec::new(),
            }) as Box<dyn Upload>)
        })
    }

    fn get<'a>(
        &'a self,
        key: &'a str,
        range: Range<u64>,
    ) -> BoxFuture<'a, Result<Bytes, StoreError>> {
        Box::pin(async move {
            // HTTP has no empty range, and servers parse signed numbers.
            let start = range.start.min(i64::MAX as u64 - 1);
            let asked = start..range.end.clamp(start + 1, i64::MAX as u64);
            match self.client.get_range(&self.path(key)?, asked).await {
                Ok(_) if range.is_empty() => Ok(Bytes::new()),
                Ok(bytes) => Ok(bytes),
                Err(error) => match error_code(&error.to_string()) {
                    // Not every 404: a missing bucket or a proxy says nothing about the object.
                    Some("NoSuchKey") => Err(StoreError::NotFound),
                    Some("InvalidRange") => Ok(Bytes::new()),
                    _ => Err(unavailable(error)),
                },
            }
        })
    }

    fn list<'a>(
        &'a self,
        prefix: &'a str,
        token: Option<String>,
    ) -> BoxFuture<'a, Result<Page, StoreError>> {
        Box::pin(async move {
            let prefix = format!("{}{prefix}", self.prefix);
            let options = PaginatedListOptions {
                page_token: token,
                ..PaginatedListOptions::default()
            };
            let prefix = Some(prefix.as_str()).filter(|prefix| !prefix.is_empty());
            let listed = self.client.list_paginated(prefix, options).await;
            let listed = listed.map_err(unavailable)?;
            let objects = listed.result.objects.iter().filter_map(|object| {
                Some(Object {
                    key: object.location.as_ref().strip_prefix(&self.prefix)?.into(),
                    bytes: object.size,
                })
            });
            Ok(Page {
                objects: objects.collect(),
                next: listed.page_token,
            })
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            match self.client.delete(&self.path(key)?).await {
                // Some compatible servers answer so where S3 reports success.
                Err(error) if error_code(&error.to_string()) == Some("NoSuchKey") => Ok(()),
                deleted => deleted.map_err(unavailable),
            }
        })
    }
}

// === impl S3Upload ===

impl S3Upload {
    fn take_buffered(&mut self) -> PutPayload {
        self.buffered_bytes = 0;
        self.buffered.drain(..).collect()
    }

    async fn send_part(&mut self) -> object_store::Result<()> {
        let payload = self.take_buffered();
        let id = match &self.id {
            Some(id) => id,
            None => self
                .id
                .insert(self.client.create_multipart(&self.path).await?),
        };
        let sent = self
            .client
            .put_part(&self.path, id, self.parts.len(), payload);
        self.parts.push(sent.await?);
        Ok(())
    }

    async fn complete(&mut self) -> object_store::Result<()> {
        let Some(id) = self.id.clone() else {
            let payload = self.take_buffered();
            return self.client.put(&self.path, payload).await.map(drop);
        };
        if self.buffered_bytes > 0 {
            self.send_part().await?;
        }
        let parts = std::mem::take(&mut self.parts);
        self.client
            .complete_multipart(&self.path, &id, parts)
            .await?;
        self.id = None;
        Ok(())
    }

    fn removal(&mut self) -> Option<impl Future<Output = ()> + use<>> {
        let id = self.id.take()?;
        let (env, client, path) = (self.env.clone(), self.client.clone(), self.path.clone());
        Some(async move {
            let _ = env
                .timeout(ABORT_LIMIT, client.abort_multipart(&path, &id))
                .await;
        })
    }
}

impl Upload for S3Upload {
    fn write(&mut self, mut bytes: Bytes) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            // Some compatible servers require all parts but the last to have one size.
            while !bytes.is_empty() {
                let taken = (PART_BYTES - self.buffered_bytes).min(bytes.len() as u64);
                self.buffered.push(bytes.split_to(taken as usize));
                self.buffered_bytes += taken;
                if self.buffered_bytes == PART_BYTES {
                    self.send_part().await.map_err(unavailable)?;
                }
            }
            Ok(())
        })
    }

    fn finish(mut self: Box<Self>) -> BoxFuture<'static, Result<(), StoreError>> {
        Box::pin(async move { self.complete().await.map_err(unavailable) })
    }

    fn abort(mut self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Some(removal) = self.removal() {
                removal.await;
            }
        })
    }
}

impl Drop for S3Upload {
    fn drop(&mut self) {
        if let Some(removal) = self.removal() {
            self.env.spawn("abort upload", removal);
        }
    }
}

/// The library panics when it signs a request with a value that is no URL or does not fit into a header.
fn check_signable(builder: &AmazonS3Builder, endpoint: &str) -> Result<(), StoreError> {
    if let Err(error) = reqwest::Url::parse(endpoint) {
        return Err(StoreError::Unavailable(format!(
            "invalid S3 endpoint: {error}"
        )));
    }
    for key in [AmazonS3ConfigKey::AccessKeyId, AmazonS3ConfigKey::Token] {
        let value = builder.get_config_value(&key).unwrap_or_default();
        if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
            let name = key.as_ref().to_ascii_uppercase();
            let why = format!("{name} contains a blank, a line break or a non-ASCII character");
            return Err(StoreError::Unavailable(why));
        }
    }
    Ok(())
}

/// The code in the body of an error response. The library gives the body only as text.
fn error_code(text: &str) -> Option<&str> {
    let (code, _) = text.split_once("<Code>")?.1.split_once("</Code>")?;
    let is_word = code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_word.then_some(code)
}

fn unavailable(error: object_store::Error) -> StoreError {
    let mut cause: &dyn Error = &error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    StoreError::Unavailable(format!("S3: {}", reason(&cause.to_string())))
}

/// Of an error response only the status and the code: its body may quote the access key id and the
/// session token.
fn reason(cause: &str) -> String {
    let status = cause.split_once("status code: ");
    let status = status.and_then(|(_, rest)| rest.split(':').next());
    let code = error_code(cause);
    let reason = match (status, code) {
        (Some(status), Some(code)) => format!("{status} ({code})"),
        (Some(only), None) | (None, Some(only)) => only.to_owned(),
        (None, None) if cause.contains("error response") => "error response".to_owned(),
        (None, None) => cause.to_owned(),
    };
    let printable = reason.chars().filter(|c| !c.is_control());
    printable.take(REASON_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_signed_is_an_error() {
        let builder = AmazonS3Builder::new();
        assert!(check_signable(&builder, "http://127.0.0.1:9").is_ok());
        assert!(check_signable(&builder, "http://127.0.0.999:9").is_err());
        let with_line_break = builder.with_token("dummy\n");
        let error = check_signable(&with_line_break, "http://127.0.0.1:9").expect_err("rejected");
        assert!(error.to_string().starts_with("AWS_SESSION_TOKEN contains"));
    }

    #[test]
    fn reason_quotes_no_body() {
        let body =
            "<Error><Code>InvalidAccessKeyId</Code><AWSAccessKeyId>KEY</AWSAccessKeyId></Error>";
        let status = "Server returned non-2xx status code: 403 Forbidden";
        for (cause, expected) in [
            (
                format!("{status}: {body}"),
                "403 Forbidden (InvalidAccessKeyId)",
            ),
            (format!("{status}: a proxy quotes KEY"), "403 Forbidden"),
            (
                format!("Server returned error response: {body}"),
                "InvalidAccessKeyId",
            ),
            (
                "Server returned error response: KEY".to_owned(),
                "error response",
            ),
            ("connection\n reset".to_owned(), "connection reset"),
        ] {
            assert_eq!(reason(&cause), expected);
        }
    }
}
