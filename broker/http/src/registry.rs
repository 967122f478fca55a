//! The client of a schema registry that has Confluent's REST API.
//!
//! Calls are rare, so each request opens a connection and reads the login and CA files again.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use hyper::{Method, Request, Response, StatusCode, header};
use mainstem_config::password_of_file;
use mainstem_env::Env;
use mainstem_payload::{
    FILES_MAX, Format, RegistryEntry, RegistryForm, SOURCE_BYTES_MAX, SchemaError, Source,
    SourceFile,
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use url::Url;

use super::{HttpError, Limits, client_builder, exchange, pool, urls, within};

const REQUEST_LIMITS: Limits = Limits {
    response_bytes_max: 4 * SOURCE_BYTES_MAX,
    wait_max: Duration::from_secs(10),
};
/// The time for all requests about one schema and its references.
const CALL_WAIT_MAX: Duration = Duration::from_secs(20);
/// The maximum number of characters of a registry's error message that are repeated.
const MESSAGE_CHARS_MAX: usize = 500;
/// The `error_code` with which a registry says that it has no such schema.
const SCHEMA_NOT_FOUND: u32 = 40403;
/// The characters that are escaped in a name, so that the name stays one segment of a path.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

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
    #[error("a subject of the schema registry cannot be called `.` or `..`")]
    DotSubject,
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

#[derive(Deserialize)]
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

fn subject_path(subject: &str) -> Result<String, RegistryError> {
    // In a URL these names lead to another path, even if they are escaped.
    if matches!(subject, "." | "..") {
        return Err(RegistryError::DotSubject);
    }
    Ok(format!(
        "/subjects/{}",
        utf8_percent_encode(subject, ESCAPED)
    ))
}

/// Returns the context of a subject: `:.plant:` for `:.plant:t-value`, or else an empty text.
pub fn context_of(subject: &str) -> &str {
    let end = subject.strip_prefix(":.").and_then(|rest| rest.find(':'));
    end.map_or("", |end| &subject[..end + ":.:".len()])
}

/// Puts the references that name no context into `context`, which is that of the referring schema.
fn in_context(context: &str, references: Option<Vec<Reference>>) -> Vec<Reference> {
    let mut references = references.unwrap_or_default();
    for reference in &mut references {
        if context_of(&reference.subject).is_empty() {
            reference.subject.insert_str(0, context);
        }
    }
    references
}

/// Returns the request for each form of a file, given the versions of the subjects registered so far.
fn bodies(format: Format, entry: &RegistryEntry, versions: &BTreeMap<&str, u32>) -> Vec<Value> {
    let body = |form: &RegistryForm| {
        let references = form.references.iter().filter_map(|(name, subject)| {
            let version = versions.get(subject.as_str())?;
            Some(json!({"name": name, "subject": subject, "version": version}))
        });
        json!({
            "schema": form.text,
            "schemaType": format.name().to_uppercase(),
            "references": Vec::from_iter(references),
        })
    };
    entry.forms.iter().map(body).collect()
}

/// Returns the content of a successful response, or else the registry's error.
fn content<T: DeserializeOwned>(response: &Response<Bytes>) -> Result<T, RegistryError> {
    let status = response.status();
    if status.is_success() {
        let content = serde_json::from_slice(response.body());
        return content.map_err(|_| RegistryError::Response("unexpected content"));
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

impl Registry {
    /// Creates a client without connecting. A login is only sent over HTTPS or on loopback.
    pub fn new(env: &Env, options: RegistryOptions) -> Result<Self, RegistryError> {
        let url = urls::parse(&options.url).map_err(|error| unusable("URL", error))?;
        if options.login_file.is_some() && urls::check_protected(&url).is_err() {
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
        let path = format!("{}/versions/{version}", subject_path(subject)?);
        self.in_time(async {
            let found: StoredVersion = self.call(&path, None).await?;
            Ok(Registered {
                id: found.id,
                version: found.version,
                source: self
                    .with_references(subject.to_owned(), found.stored, context_of(subject))
                    .await?,
            })
        })
        .await
    }

    /// Fetches the schema that a record's prefix names, in the default context.
    pub async fn by_id(&self, id: u32) -> Result<Source, RegistryError> {
        let found = self.find_id("", id).await?;
        found.ok_or_else(|| RegistryError::Status {
            status: StatusCode::NOT_FOUND.as_u16(),
            message: "Schema not found".to_owned(),
        })
    }

    /// Fetches the schema of an id in a [context](context_of). Returns `None` only if the registry
    /// says that it has no such schema. Any other 404 is an error, because the URL may be wrong.
    pub async fn find_id(&self, context: &str, id: u32) -> Result<Option<Source>, RegistryError> {
        let mut path = format!("/schemas/ids/{id}");
        if !context.is_empty() {
            path += &format!("?subject={}", utf8_percent_encode(context, ESCAPED));
        }
        self.in_time(async {
            let response = Box::pin(self.send(&path, None)).await?;
            if response.status() == StatusCode::NOT_FOUND
                && let Ok(error) = serde_json::from_slice::<Value>(response.body())
                && error["error_code"] == SCHEMA_NOT_FOUND
            {
                return Ok(None);
            }
            let source = self.with_references(format!("schema-{id}"), content(&response)?, context);
            source.await.map(Some)
        })
        .await
    }

    /// Registers a schema and returns its id. Each reference is registered first, as a subject of
    /// its own.
    pub async fn register(&self, subject: &str, source: &Source) -> Result<u32, RegistryError> {
        let format = source.format;
        let root = subject.to_owned();
        let source = source.clone();
        let prepare = move || source.registry_entries(&root);
        let entries = self.off_workers(prepare).await??;
        self.in_time(async {
            let mut versions = BTreeMap::new();
            for entry in &entries {
                let path = subject_path(&entry.subject)?;
                let (id, body) = self.add(&path, bodies(format, entry, &versions)).await?;
                if entry.subject == subject {
                    return Ok(id);
                }
                let found: StoredVersion = self.call(&path, Some(&body)).await?;
                versions.insert(entry.subject.as_str(), found.version);
            }
            Err(unusable("new schema", "it has no file"))
        })
        .await
    }

    /// Adds the first of a file's forms that the subject at `path` admits, and returns the id with
    /// that form. The last form is the file as written, which comes first if the subject has it.
    async fn add(&self, path: &str, mut forms: Vec<Value>) -> Result<(u32, Value), RegistryError> {
        if let [_, .., written] = &forms[..]
            && Box::pin(self.send(path, Some(written)))
                .await?
                .status()
                .is_success()
        {
            forms.rotate_right(1);
        }
        let mut first_error = None;
        for form in forms {
            match self.call(&format!("{path}/versions"), Some(&form)).await {
                Ok(Assigned { id }) => return Ok((id, form)),
                // The form is incompatible with the subject, or the registry cannot parse the form.
                Err(
                    error @ RegistryError::Status {
                        status: 400 | 409 | 422,
                        ..
                    },
                ) => {
                    first_error.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        Err(first_error.unwrap_or_else(|| unusable("new schema", "it has no text")))
    }

    /// Runs work that grows with a schema off the threads that serve clients.
    async fn off_workers<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RegistryError> {
        let done = self.env.blocking("convert a schema", work).await;
        done.ok_or_else(|| unusable("client", "the node is stopping"))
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
        context: &str,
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
        source.drop_comments_if_too_large();

        let mut waiting = in_context(context, root.references);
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

            let path = format!("{}/versions/{version}", subject_path(&subject)?);
            let stored: StoredSchema = self.call(&path, None).await?;
            waiting.extend(in_context(context_of(&subject), stored.references));
            source.files.push(SourceFile {
                name,
                text: stored.schema,
            });
            source.drop_comments_if_too_large();
        }

        self.off_workers(move || source.with_maps()).await
    }

    async fn call<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, RegistryError> {
        content(&Box::pin(self.send(path, body)).await?)
    }

    /// Sends a POST if there is a body, and otherwise a GET.
    async fn send(
        &self,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Bytes>, RegistryError> {
        let origin = self.url.origin().ascii_serialization();
        let base = self.url.path().trim_end_matches('/');
        let url = urls::parse(&format!("{origin}{base}{path}"))?;

        let mut request = Request::builder();
        if body.is_some() {
            let content_type = "application/vnd.schemaregistry.v1+json";
            request = request
                .method(Method::POST)
                .header(header::CONTENT_TYPE, content_type);
        }

        if let Some(file) = &self.options.login_file {
            let login = self.login(file).await?;
            request = request.header(header::AUTHORIZATION, format!("Basic {login}"));
        }

        let request = request
            .body(body.map(Value::to_string).unwrap_or_default().into())
            .map_err(|error| unusable("URL", error))?;

        let client = self.client().await?;
        let response = exchange(&client, url, request, REQUEST_LIMITS.response_bytes_max);
        Ok(within(&self.env, REQUEST_LIMITS.wait_max, response).await?)
    }

    /// Returns the file's `USER:PASSWORD` in base64, without surrounding blanks.
    async fn login(&self, path: &Path) -> Result<String, RegistryError> {
        let file = pool::read(&self.env, path)
            .await
            .map_err(|error| unusable("login file", error))?;
        let login = password_of_file(&file).map_err(|error| unusable("login file", error))?;
        if !login.contains(&b':') {
            return Err(unusable(
                "login file",
                "expected USER:PASSWORD on the first line",
            ));
        }
        Ok(STANDARD.encode(login.trim_ascii()))
    }

    async fn client(&self) -> Result<reqwest::Client, RegistryError> {
        let tls = if urls::is_https(&self.url) {
            let tls = pool::trust(&self.env, self.options.ca_file.as_deref()).await;
            Some(tls.map_err(|error| unusable("CA file", error))?)
        } else {
            None
        };

        let builder = client_builder(tls.as_deref(), REQUEST_LIMITS)?;
        Ok(builder.build().map_err(HttpError::from)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_stays_one_segment_of_the_path() {
        let path = subject_path("../a b/ü?-_.").expect("a path");
        assert_eq!(path, "/subjects/..%2Fa%20b%2F%C3%BC%3F-_.");
        assert!(subject_path(".").is_err());
        assert!(subject_path("..").is_err());
    }
}
