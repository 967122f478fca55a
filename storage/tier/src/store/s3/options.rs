//! The options for reaching a bucket, and the construction of the library's client.

use object_store::{
    ClientConfigKey, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, S3ConditionalPut},
};

use super::failure::S3Failure;
use crate::store::StoreError;

/// The library's own timeouts for a request and for connecting, which are above any timeout that
/// Mainstem sets.
const LIBRARY_TIMEOUT: &str = "2h";
const LIBRARY_CONNECT_TIMEOUT: &str = "30s";

/// The location of a bucket, and the options for reaching the bucket. The type has no `Debug`,
/// because of the keys.
#[derive(Clone, Copy)]
pub struct S3Options<'a> {
    /// The bucket, which must exist.
    pub bucket: &'a str,
    /// The prefix of all keys, with no slash at either end. May be empty.
    pub prefix: &'a str,
    /// The server's URL. `None` for AWS.
    pub endpoint: Option<&'a str>,
    /// The bucket's region.
    pub region: &'a str,
    /// The source of the credentials.
    pub keys: S3Keys<'a>,
    /// The bucket's special requirements for requests.
    pub dialect: S3Dialect<'a>,
}

/// The requirements for requests that only some buckets have.
#[derive(Clone, Copy, Debug, Default)]
pub struct S3Dialect<'a> {
    /// Whether the bucket is named in the host, and not in the path.
    pub is_virtual_hosted: bool,
    /// The server-side encryption that writes request: `AES256`, `aws:kms` or `aws:kms:dsse`.
    pub sse_algorithm: Option<&'a str>,
    /// The KMS key that writes request.
    pub sse_kms_key_id: Option<&'a str>,
    /// The checksum that writes carry: `sha256` or `crc64nvme`.
    pub checksum: Option<&'a str>,
}

/// The credentials for S3.
#[derive(Clone, Copy)]
pub enum S3Keys<'a> {
    /// Fixed keys. No other source is used.
    Static {
        /// The access key id.
        id: &'a str,
        /// The secret access key.
        secret: &'a str,
        /// The session token of temporary keys.
        token: Option<&'a str>,
    },
    /// The `AWS_*` variables. If the variables have no keys, the role of the pod, task or instance
    /// is used.
    Environment,
}

impl S3Options<'_> {
    /// Builds the client, without sending a request. The call blocks while reading the system's CA
    /// certificates.
    pub(super) fn build(&self) -> Result<AmazonS3, StoreError> {
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, which we forgo"
        )]
        let provider = rustls::crypto::ring::default_provider();
        // An error means that a provider is already installed.
        let _ = provider.install_default();

        let mut builder = self.builder_with_keys();
        // The endpoint is always set, so that no environment variable redirects the records.
        let endpoint = self.url();
        check_signable(&builder, &endpoint)?;

        let is_plain = endpoint.starts_with("http://");
        if is_plain {
            // Unencrypted records must not go to an `HTTP_PROXY`. Only an explicit proxy turns that
            // variable off, so this sets one and excludes all hosts.
            builder = builder
                .with_proxy_url(endpoint.as_str())
                .with_proxy_excludes("*,0.0.0.0/0,::/0");
        }
        if is_plain && matches!(self.keys, S3Keys::Static { .. }) {
            let key = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
            builder = builder.with_config(key, "true");
        }

        // The library does not export the type of the encryption config keys.
        for (name, value) in [
            ("aws_server_side_encryption", self.dialect.sse_algorithm),
            ("aws_sse_kms_key_id", self.dialect.sse_kms_key_id),
            ("aws_checksum_algorithm", self.dialect.checksum),
        ] {
            if let Some(value) = value {
                let key = name.parse::<AmazonS3ConfigKey>().map_err(S3Failure::from)?;
                builder = builder.with_config(key, value);
            }
        }

        let timeout = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
        let connect_timeout = AmazonS3ConfigKey::Client(ClientConfigKey::ConnectTimeout);
        let built = builder
            .with_config(AmazonS3ConfigKey::S3Endpoint, endpoint)
            .with_config(timeout, LIBRARY_TIMEOUT)
            .with_config(connect_timeout, LIBRARY_CONNECT_TIMEOUT)
            .with_virtual_hosted_style_request(self.dialect.is_virtual_hosted)
            .with_allow_http(is_plain)
            .with_region(self.region)
            .with_bucket_name(self.bucket)
            // Packs have digests, and the server verifies a `checksum`, so signing the payload
            // would only add work.
            .with_unsigned_payload(true)
            .with_disable_bulk_delete(true)
            .with_conditional_put(S3ConditionalPut::ETagMatch)
            // The library's retries would reuse an expiring signature, and would skip
            // `RequestTimeout` and deletes.
            .with_retry(RetryConfig {
                max_retries: 0,
                ..RetryConfig::default()
            })
            .build();
        Ok(built.map_err(S3Failure::from)?)
    }

    fn builder_with_keys(&self) -> AmazonS3Builder {
        match self.keys {
            S3Keys::Static { id, secret, token } => {
                let builder = AmazonS3Builder::new()
                    .with_access_key_id(id)
                    .with_secret_access_key(secret);
                match token {
                    Some(token) => builder.with_token(token),
                    None => builder,
                }
            }
            S3Keys::Environment => {
                let builder = AmazonS3Builder::from_env();
                let sts = AmazonS3ConfigKey::StsEndpoint;
                match builder.get_config_value(&sts) {
                    Some(_) => builder,
                    None => builder.with_config(sts, self.aws_url("sts")),
                }
            }
        }
    }

    /// Returns the server's URL, which includes the bucket if the bucket is named in the host.
    fn url(&self) -> String {
        let aws = self.aws_url("s3");
        let server = self.endpoint.unwrap_or(&aws).trim_end_matches('/');
        if self.dialect.is_virtual_hosted {
            server.replacen("://", &format!("://{}.", self.bucket), 1)
        } else {
            server.to_owned()
        }
    }

    fn aws_url(&self, service: &str) -> String {
        let domain = if self.region.starts_with("cn-") {
            "amazonaws.com.cn"
        } else {
            "amazonaws.com"
        };
        format!("https://{service}.{}.{domain}", self.region)
    }
}

/// Checks the endpoint and the keys in advance. The library panics when signing a request with a
/// value that is not a URL or does not fit into a header.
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

    /// It builds only text, and no client.
    #[test]
    fn url_follows_the_region_and_the_addressing() {
        for (endpoint, region, is_virtual_hosted, expected) in [
            (
                None,
                "eu-west-1",
                false,
                "https://s3.eu-west-1.amazonaws.com",
            ),
            (
                None,
                "cn-north-1",
                true,
                "https://b.s3.cn-north-1.amazonaws.com.cn",
            ),
            (
                Some("https://s3.test:9/"),
                "auto",
                true,
                "https://b.s3.test:9",
            ),
            (
                Some("http://127.0.0.1:9"),
                "auto",
                false,
                "http://127.0.0.1:9",
            ),
        ] {
            let options = S3Options {
                bucket: "b",
                prefix: "",
                endpoint,
                region,
                keys: S3Keys::Static {
                    id: "dummy",
                    secret: "dummy",
                    token: None,
                },
                dialect: S3Dialect {
                    is_virtual_hosted,
                    ..S3Dialect::default()
                },
            };
            assert_eq!(options.url(), expected);
        }
    }
}
