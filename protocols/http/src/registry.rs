//! The client of a schema registry that has Confluent's REST API.
//!
//! Calls are rare, so each request opens a connection and reads the login and CA files again.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use hyper::{Method, Request, header};
use mainstem_env::Env;
use mainstem_payload::{FILES_MAX, Format, SOURCE_BYTES_MAX, SchemaError, Source, SourceFile};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{HttpError, Limits, Server, Url, pool};

const REQUEST_LIMITS: Limits = Limits {
    response_bytes_max: 4 * SOURCE_BYTES_MAX,
    wait_max: Duration::from_secs(10),
};
/// The time for all requests about one schema and its references.
const CALL_WAIT_MAX: Duration = Duration::from_secs(20);
/// The maximum number of characters of a registry's error message that are repeated.
const MESSAGE_CHARS_MAX: usize = 500;

/// The address of a registry, and the files for connecting to it.
#[derive(Debug, Clone)]
pub struct RegistryOptions {
    pub url: String,
    /// A file with `USER:PASSWORD`, for HTTP Basic authentication.
    pub login_file: Option<PathBuf>,
    /// A file with the CAs to trust. `None` means the system's CAs.
    pub ca_file: Option<PathBuf>,
}

/// A client of a schema registry.
#[derive(Clone)]
pub struct Registry {
    env: Env,
    url: Arc<Url>,
    options: RegistryOptions,
}

/// One version of a subject, with all its references.
#[derive(Debug, Clone)]
pub struct Registered {
    pub id: u32,
    pub version: u32,
    pub source: Source,
}

/// The reason why a call of the registry failed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("failed to reach the schema registry: {0}")]
    Http(#[from] HttpError),
    #[error("the schema registry's {setting} is unusable: {reason}")]
    Setting {
        setting: &'static str,
        reason: String,
    },
    #[error("the schema registry responded with status {status}: {message}")]
    Status { status: u16, message: String },
    #[error("the schema registry's response is unusable: {0}")]
    Response(&'static str),
    #[error(transparent)]
    Schema(#[from] SchemaError),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredSchema {
    schema: String,
    /// The format's name. `None` means Avro.
    schema_type: Option<String>,
    references: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct StoredVersion {
    id: u32,
    version: u32,
    #[serde(flatten)]
    stored: StoredSchema,
}

#[derive(Deserialize)]
struct Assigned {
    id: u32,
}

#[derive(Serialize, Deserialize)]
struct Reference {
    name: String,
    subject: String,
    version: i64,
}

fn unusable(setting: &'static str, reason: impl ToString) -> RegistryError {
    RegistryError::Setting {
        setting,
        reason: reason.to_string(),
    }
}

/// Returns the path of a subject, whose name stays one segment whatever it contains.
fn subject_path(subject: &str) -> String {
    let is_dots = subject.bytes().all(|byte| byte == b'.');
    let mut path = "/subjects/".to_owned();
    for byte in subject.bytes() {
        if !is_dots && (byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            path.push(byte.into());
        } else {
            path += &format!("%{byte:02X}");
        }
    }
    path
}

impl Registry {
    /// Creates a client without connecting. A login is only sent over HTTPS or on loopback.
    pub fn new(env: &Env, options: RegistryOptions) -> Result<Self, RegistryError> {
        let url = Url::parse_with(&options.url, true).map_err(|error| unusable("URL", error))?;
        if options.login_file.is_some() && Url::parse(&options.url).is_err() {
            return Err(unusable("URL", "a login needs https:, except on loopback"));
        }
        Ok(Self {
            env: env.clone(),
            url: Arc::new(url),
            options,
        })
    }

    /// Fetches a version of a subject. `None` means the latest version.
    pub async fn subject(
        &self,
        subject: &str,
        version: Option<u32>,
    ) -> Result<Registered, RegistryError> {
        let version = version.map_or_else(|| "latest".to_owned(), |number| number.to_string());
        let path = format!("{}/versions/{version}", subject_path(subject));
        self.in_time(async {
            let found: StoredVersion = self.call(&path, None).await?;
            Ok(Registered {
                id: found.id,
                version: found.version,
                source: self
                    .with_references(subject.to_owned(), found.stored)
                    .await?,
            })
        })
        .await
    }

    /// Fetches the schema that a record's prefix names.
    pub async fn by_id(&self, id: u32) -> Result<Source, RegistryError> {
        self.in_time(async {
            let stored = self.call(&format!("/schemas/ids/{id}"), None).await?;
            self.with_references(format!("schema-{id}"), stored).await
        })
        .await
    }

    /// Registers a schema and returns its id. Each reference is registered first, with its name as
    /// the subject, as Confluent's serializers do.
    pub async fn register(&self, subject: &str, source: &Source) -> Result<u32, RegistryError> {
        self.in_time(async {
            let mut registered = BTreeMap::new();
            for (file, names) in source.in_dependency_order()? {
                let references: Vec<_> = names
                    .iter()
                    .filter_map(|name| registered.get(name))
                    .collect();
                let body = json!({
                    "schema": file.text,
                    "schemaType": source.format.name().to_uppercase(),
                    "references": references,
                });
                let is_root = source.files.first() == Some(file);
                let path = subject_path(if is_root { subject } else { &file.name });
                let assigned: Assigned =
                    self.call(&format!("{path}/versions"), Some(&body)).await?;
                if is_root {
                    return Ok(assigned.id);
                }
                let found: StoredVersion = self.call(&path, Some(&body)).await?;
                let reference = Reference {
                    name: file.name.clone(),
                    subject: file.name.clone(),
                    version: found.version.into(),
                };
                registered.insert(&file.name, reference);
            }
            Err(unusable("new schema", "it has no file"))
        })
        .await
    }

    async fn in_time<T: Send>(
        &self,
        call: impl Future<Output = Result<T, RegistryError>> + Send,
    ) -> Result<T, RegistryError> {
        let result = self.env.timeout(CALL_WAIT_MAX, Box::pin(call)).await;
        result.map_err(|_| HttpError::Timeout(CALL_WAIT_MAX))?
    }

    async fn with_references(
        &self,
        name: String,
        root: StoredSchema,
    ) -> Result<Source, RegistryError> {
        let format = root
            .schema_type
            .as_deref()
            .map_or(Some(Format::Avro), Format::from_name);
        let mut source = Source {
            format: format.ok_or(RegistryError::Response("unknown schema type"))?,
            files: vec![SourceFile {
                name,
                text: root.schema,
            }],
            message: None,
        };
        let mut waiting = root.references.unwrap_or_default();
        while let Some(Reference {
            name,
            subject,
            version,
        }) = waiting.pop()
        {
            if source.files.iter().any(|file| file.name == name) {
                continue;
            }
            let has_too_many =
                source.files.len() == FILES_MAX || waiting.len() > FILES_MAX * FILES_MAX;
            if has_too_many || source.bytes() > SOURCE_BYTES_MAX {
                return Err(RegistryError::Response(
                    "the schema exceeds 64 files or 256 KiB",
                ));
            }
            let path = format!("{}/versions/{version}", subject_path(&subject));
            let stored: StoredSchema = self.call(&path, None).await?;
            waiting.extend(stored.references.unwrap_or_default());
            source.files.push(SourceFile {
                name,
                text: stored.schema,
            });
        }
        Ok(source)
    }

    async fn call<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, RegistryError> {
        let response = Box::pin(self.send(path, body)).await?;
        serde_json::from_slice(&response).map_err(|_| RegistryError::Response("unexpected content"))
    }

    /// Sends a POST if there is a body, and otherwise a GET.
    async fn send(&self, path: &str, body: Option<&Value>) -> Result<Bytes, RegistryError> {
        let base = self.url.target.path().trim_end_matches('/');
        let mut request = Request::builder().uri(format!("{base}{path}"));
        if body.is_some() {
            let content_type = "application/vnd.schemaregistry.v1+json";
            request = request
                .method(Method::POST)
                .header(header::CONTENT_TYPE, content_type);
        }
        if let Some(file) = &self.options.login_file {
            let login = pool::read(&self.env, file).await;
            let login = login.map_err(|error| unusable("login file", error))?;
            if !login.contains(&b':') {
                return Err(unusable("login file", "expected USER:PASSWORD"));
            }
            let login = STANDARD.encode(login.trim_ascii());
            request = request.header(header::AUTHORIZATION, format!("Basic {login}"));
        }
        let request = request.body(body.map(Value::to_string).unwrap_or_default().into());
        let request = request.map_err(|error| unusable("URL", error))?;
        let server = self.server().await?;
        let response = server.send(&self.env, request, REQUEST_LIMITS).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let error: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        let message = error["message"]
            .as_str()
            .or(status.canonical_reason())
            .unwrap_or("");
        let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
        Err(RegistryError::Status {
            status: status.as_u16(),
            message: message.replace(char::is_control, " "),
        })
    }

    async fn server(&self) -> Result<Server, RegistryError> {
        let name = format!("{}:{}", self.url.host, self.url.port);
        let mut server = Server {
            host: self.url.host.clone(),
            addresses: self
                .env
                .net
                .resolve(&name)
                .await
                .map_err(HttpError::Connect)?,
            tls: None,
        };
        if self.url.is_https {
            let tls = pool::trust(&self.env, self.options.ca_file.as_deref()).await;
            server.tls = Some(tls.map_err(|error| unusable("CA file", error))?);
        } else if self.options.login_file.is_some() {
            // A resolver can give `localhost` any address.
            server
                .addresses
                .retain(|address| address.ip().is_loopback());
        }
        Ok(server)
    }
}
