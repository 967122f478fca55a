//! The marker `store.json`, which names the cluster that owns the store, and the probe
//! `restore.json`, which names a cluster that wants to take the store over.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::store::{Store, StoreError};

/// The version of the layout and of the object formats that this release writes.
const FORMAT: u32 = 1;

/// The maximum size of a marker that is read. A real marker has about 50 bytes.
const BYTES_MAX: u64 = 4096;

/// The contents of `store.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    format: u32,
    /// The cluster that owns the store.
    pub cluster_id: String,
}

/// An error in reading the marker.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MarkerError {
    /// The store does not answer.
    #[error("failed to read store.json: {0}")]
    Store(StoreError),
    /// The object is not a marker.
    #[error("store.json is corrupt")]
    Corrupt,
    /// Another version of Mainstem wrote the marker.
    #[error("store.json has format {0}, and this version reads only format {FORMAT}")]
    Format(u32),
}

// === impl Marker ===

impl Marker {
    /// The marker's key.
    pub const KEY: &'static str = "store.json";

    /// The key of the probe, which is the marker of a cluster that wants to take the store over. An
    /// owner that still runs deletes the probe.
    pub const PROBE_KEY: &'static str = "restore.json";

    /// Creates the marker of a cluster.
    pub fn new(cluster_id: &str) -> Self {
        Self {
            format: FORMAT,
            cluster_id: cluster_id.to_owned(),
        }
    }

    /// Reads the marker. Returns `None` if the store answers that there is none.
    pub async fn read(store: &dyn Store) -> Result<Option<Self>, MarkerError> {
        Self::read_at(store, Self::KEY).await
    }

    /// Like [`Self::read`], but reads the probe.
    pub async fn read_probe(store: &dyn Store) -> Result<Option<Self>, MarkerError> {
        Self::read_at(store, Self::PROBE_KEY).await
    }

    async fn read_at(store: &dyn Store, key: &str) -> Result<Option<Self>, MarkerError> {
        match store.get(key, 0..BYTES_MAX).await {
            Ok(bytes) => Self::decode(&bytes).map(Some),
            Err(StoreError::NotFound) => Ok(None),
            Err(error) => Err(MarkerError::Store(error)),
        }
    }

    /// Writes the marker, replacing any existing one.
    pub async fn write(&self, store: &dyn Store) -> Result<(), StoreError> {
        store.put(Self::KEY, self.encode()).await
    }

    /// Writes the marker unless one exists, if the store supports conditional writes. Read the
    /// marker afterwards to learn the owner.
    pub async fn claim(&self, store: &dyn Store) -> Result<(), StoreError> {
        store.put_if_absent(Self::KEY, self.encode()).await
    }

    /// Writes this marker as the probe, replacing any existing probe.
    pub async fn write_probe(&self, store: &dyn Store) -> Result<(), StoreError> {
        store.put(Self::PROBE_KEY, self.encode()).await
    }

    fn encode(&self) -> Bytes {
        format!("{}\n", serde_json::json!(self)).into()
    }

    /// Parses the object.
    pub fn decode(bytes: &[u8]) -> Result<Self, MarkerError> {
        #[derive(Deserialize)]
        struct Versioned {
            format: u32,
        }
        let Versioned { format } =
            serde_json::from_slice(bytes).map_err(|_| MarkerError::Corrupt)?;
        if format != FORMAT {
            return Err(MarkerError::Format(format));
        }
        // The id is shown in logs and in `/readyz`.
        let is_shown = |marker: &Self| marker.cluster_id.bytes().all(|b| b.is_ascii_graphic());
        let marker = serde_json::from_slice(bytes).ok().filter(is_shown);
        marker.ok_or(MarkerError::Corrupt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marker_of_our_format_is_read() {
        let decode = |text: &str| Marker::decode(text.as_bytes());
        let ours = decode(r#"{"format":1,"cluster_id":"abc","later":true}"#);
        assert_eq!(ours, Ok(Marker::new("abc")));
        assert_eq!(decode(r#"{"format":2}"#), Err(MarkerError::Format(2)));
        for text in [
            "",
            "[]",
            r#"{"format":1}"#,
            r#"{"format":1,"cluster_id":"a\nb"}"#,
        ] {
            assert_eq!(decode(text), Err(MarkerError::Corrupt), "{text}");
        }
    }
}
