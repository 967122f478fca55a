//! The node's client of the schema registry, and its cache of the schemas that records name.
//!
//! Only the admin API's reads of records use the cache. A lookup runs in a task of its own, so a
//! slow registry holds a read up only briefly, and its late response still serves the next read.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use mainstem_admin_types::common::Error;
use mainstem_env::Env;
use mainstem_http_client::{Registry, RegistryOptions, context_of};
use mainstem_payload::{Format, Schema};
use mainstem_record::TopicId;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Operator;

/// The maximum number of cached ids, and the most memory for their compiled schemas together.
const CACHED_IDS_MAX: usize = 1_024;
const CACHED_BYTES_MAX: usize = 16 << 20;
const LOOKUPS_IN_FLIGHT_MAX: usize = 16;
/// The time from the start of a lookup during which reads wait for it.
pub(super) const LOOKUP_WAIT: Duration = Duration::from_secs(3);
/// The time for which a schema is cached. A registry that is set up anew reuses ids.
const SCHEMA_KEPT: Duration = Duration::from_secs(3_600);
/// The time for which a failure or an unknown id is cached.
const FAILURE_KEPT: Duration = Duration::from_secs(10);

/// The schema of an id, `None` if the registry has no such id, or the reason why that is unknown.
type Lookup = Result<Option<Arc<Schema>>, String>;

/// The lookups by id, with the most recently used one last.
#[derive(Default)]
pub(super) struct SchemaCache(Mutex<VecDeque<CachedId>>);

#[derive(Clone)]
struct CachedId {
    /// The registry's context, which has ids of its own. Empty for the default context.
    context: Arc<str>,
    id: u32,
    started_at: Duration,
    /// The outcome, which is `None` while the lookup is in flight.
    outcome: watch::Receiver<Option<Outcome>>,
}

struct Outcome {
    lookup: Lookup,
    memory_bytes: usize,
    expires_at: Duration,
}

async fn fetch(env: &Env, registry: &Registry, context: &str, id: u32) -> Outcome {
    let source = Box::pin(registry.find_id(context, id)).await;
    let lookup = match source {
        Ok(Some(mut source)) => {
            // JSON is decoded without its rules, whose patterns can be far larger than their source.
            if source.format == Format::Json {
                for file in &mut source.files {
                    file.text = "true".to_owned();
                }
            }
            let compile = move || Schema::compile(&source).map(Arc::new);
            let compiled = env.blocking("compile a schema", compile).await;
            compiled.transpose().map_err(|error| error.to_string())
        }
        Ok(None) => Ok(None),
        Err(error) => Err(error.to_string()),
    };

    let kept = if let Ok(Some(_)) = lookup {
        SCHEMA_KEPT
    } else {
        FAILURE_KEPT
    };
    Outcome {
        memory_bytes: lookup
            .iter()
            .flatten()
            .map(|schema| schema.memory_bytes())
            .sum(),
        lookup,
        expires_at: env.now() + kept,
    }
}

/// Drops the finished lookups that have expired, and the least recently used ones beyond the limits.
fn evict(cache: &mut VecDeque<CachedId>, now: Duration) {
    let size = |cached: &CachedId| {
        cached
            .outcome
            .borrow()
            .as_ref()
            .map(|done| done.memory_bytes)
    };
    let mut bytes: usize = cache.iter().filter_map(size).sum();
    let mut count = cache.len();
    cache.retain(|cached| {
        let is_full = count >= CACHED_IDS_MAX || bytes > CACHED_BYTES_MAX;
        match &*cached.outcome.borrow() {
            Some(done) if is_full || done.expires_at <= now => {
                bytes = bytes.saturating_sub(done.memory_bytes);
                count -= 1;
                false
            }
            _ => true,
        }
    });
}

impl Operator {
    /// Returns a client of the registry that `schema.registry.url` names.
    ///
    /// # Errors
    /// [`Error::Invalid`] if that key is unset or unusable.
    pub fn registry(&self) -> Result<Registry, Error> {
        let config = &self.core().config.schema;
        let unset = || Error::Invalid("schema.registry.url is not set on this node".to_owned());
        let options = RegistryOptions {
            url: config.registry_url.clone().ok_or_else(unset)?,
            login_file: config.registry_login_file.clone(),
            ca_file: config.registry_ca_file.clone(),
        };
        Registry::new(&self.core().env, options).map_err(|error| Error::Invalid(error.to_string()))
    }

    pub(super) fn schema_versions(&self, topic: TopicId) -> Vec<(Option<u32>, Arc<Schema>)> {
        self.0.broker.mqtt().publisher().schema_versions(topic)
    }

    /// Returns the registry's schema of `id`, waiting at most until `deadline`. The id belongs to the
    /// context of the topic's newest subject.
    pub(super) async fn registered_schema(
        &self,
        topic: TopicId,
        id: u32,
        deadline: Duration,
    ) -> Lookup {
        let env = &self.core().env;
        let mut cached = self.cached_id(self.context(topic), id)?;
        let wait = deadline
            .min(cached.started_at + LOOKUP_WAIT)
            .saturating_sub(env.now());
        let finished = async { cached.outcome.wait_for(Option::is_some).await.is_ok() };
        let _ = env.timeout(wait, finished).await;
        match &*cached.outcome.borrow() {
            Some(done) => done.lookup.clone(),
            None => Err("the schema registry has not responded yet".to_owned()),
        }
    }

    fn context(&self, topic: TopicId) -> Arc<str> {
        let image = self.core().image();
        let schema = image.schemas.get(&topic);
        let mut versions = schema.into_iter().flat_map(|schema| &schema.versions);
        let subject = versions.find_map(|version| version.subject.as_deref());
        subject.map_or("", context_of).into()
    }

    /// Returns the cached lookup of `id`, or starts one.
    fn cached_id(&self, context: Arc<str>, id: u32) -> Result<CachedId, String> {
        let env = self.core().env.clone();
        let mut cache = self.0.registered.0.lock();
        evict(&mut cache, env.now());

        let position = cache
            .iter()
            .position(|cached| cached.id == id && cached.context == context);
        if let Some(cached) = position.and_then(|position| cache.remove(position)) {
            cache.push_back(cached.clone());
            return Ok(cached);
        }

        let in_flight = cache
            .iter()
            .filter(|cached| cached.outcome.borrow().is_none());
        if in_flight.count() >= LOOKUPS_IN_FLIGHT_MAX {
            return Err("too many lookups wait for the schema registry".to_owned());
        }

        let registry = self.registry().map_err(|error| error.to_string())?;
        let (sender, outcome) = watch::channel(None);
        let cached = CachedId {
            context: context.clone(),
            id,
            started_at: env.now(),
            outcome,
        };
        cache.push_back(cached.clone());

        let stop = self.core().stop.clone();
        self.core().spawn("look up a schema", async move {
            sender.send_replace(
                stop.run_until_cancelled(fetch(&env, &registry, &context, id))
                    .await,
            );
        });
        Ok(cached)
    }
}
