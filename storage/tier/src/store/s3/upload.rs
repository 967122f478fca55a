//! Uploads an object to S3. An object that is smaller than one part takes one request, and a larger
//! object takes a multipart upload.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_env::BoxFuture;
use object_store::{
    MultipartId, ObjectStore, ObjectStoreExt, PutMode, PutPayload,
    aws::AmazonS3,
    multipart::{MultipartStore, PartId},
    path::Path,
};

use super::{
    client::{Client, Request},
    failure::S3Failure,
};
use crate::store::{PART_BYTES, StoreError, Upload};

/// The timeout for aborting an upload. The parts that a failed abort leaves need a lifecycle rule.
const ABORT_LIMIT: Duration = Duration::from_secs(15);

pub(super) struct S3Upload {
    client: Arc<Client>,
    path: Path,
    /// The unsent bytes, which are fewer than one part.
    buffered: Vec<Bytes>,
    buffered_bytes: u64,
    sent_bytes: u64,
    /// The multipart upload in flight.
    id: Option<MultipartId>,
    parts: Vec<PartId>,
}

/// Writes an object with one request.
pub(super) async fn put(
    client: &Client,
    path: &Path,
    payload: PutPayload,
    mode: PutMode,
) -> Result<(), S3Failure> {
    let request = Request::Put(payload.content_length() as u64);
    let put = |s3: AmazonS3| {
        let path = path.clone();
        let payload = payload.clone();
        let mode = mode.clone();
        async move {
            s3.put_opts(&path, payload, mode.into())
                .await
                .map_err(S3Failure::from)
        }
    };
    client.send(request, put).await.map(drop)
}

// === impl S3Upload ===

impl S3Upload {
    pub(super) fn new(client: Arc<Client>, path: Path) -> Self {
        Self {
            client,
            path,
            buffered: Vec::new(),
            buffered_bytes: 0,
            sent_bytes: 0,
            id: None,
            parts: Vec::new(),
        }
    }

    fn take_buffered(&mut self) -> PutPayload {
        self.buffered_bytes = 0;
        self.buffered.drain(..).collect()
    }

    /// Returns the id of the multipart upload, and begins the upload if necessary.
    async fn begin(&mut self) -> Result<MultipartId, S3Failure> {
        if let Some(id) = &self.id {
            return Ok(id.clone());
        }
        let create = |s3: AmazonS3| {
            let path = self.path.clone();
            async move { s3.create_multipart(&path).await.map_err(S3Failure::from) }
        };
        let id = self.client.send(Request::Step(0), create).await?;
        self.id = Some(id.clone());
        Ok(id)
    }

    async fn send_part(&mut self) -> Result<(), S3Failure> {
        let bytes = self.buffered_bytes;
        let number = self.parts.len();
        let payload = self.take_buffered();
        let id = self.begin().await?;
        let put = |s3: AmazonS3| {
            let path = self.path.clone();
            let id = id.clone();
            let payload = payload.clone();
            async move {
                s3.put_part(&path, &id, number, payload)
                    .await
                    .map_err(S3Failure::from)
            }
        };
        let part = self.client.send(Request::Step(bytes), put).await?;
        self.parts.push(part);
        self.sent_bytes += bytes;
        Ok(())
    }

    async fn complete(&mut self) -> Result<(), S3Failure> {
        let Some(id) = self.id.clone() else {
            let payload = self.take_buffered();
            return put(&self.client, &self.path, payload, PutMode::Overwrite).await;
        };
        if self.buffered_bytes > 0 {
            self.send_part().await?;
        }

        let mut attempts = 0_u32;
        let complete = |s3: AmazonS3| {
            attempts += 1;
            let path = self.path.clone();
            let id = id.clone();
            let parts = self.parts.clone();
            async move {
                s3.complete_multipart(&path, &id, parts)
                    .await
                    .map_err(S3Failure::from)
            }
        };
        let completed = self.client.send(Request::Complete, complete).await;
        if let Err(failure) = completed {
            // An attempt whose response was lost may have completed the upload.
            let is_gone = attempts > 1 && failure.code() == Some("NoSuchUpload");
            if !is_gone || self.stored_bytes().await != Some(self.sent_bytes) {
                return Err(failure);
            }
        }

        self.id = None;
        Ok(())
    }

    async fn stored_bytes(&self) -> Option<u64> {
        let head = |s3: AmazonS3| {
            let path = self.path.clone();
            async move { s3.head(&path).await.map_err(S3Failure::from) }
        };
        let object = self.client.send(Request::Step(0), head).await.ok()?;
        Some(object.size)
    }

    fn removal(&mut self) -> Option<BoxFuture<'static, ()>> {
        let id = self.id.take()?;
        let client = self.client.clone();
        let path = self.path.clone();
        Some(Box::pin(async move {
            let abort = |s3: AmazonS3| {
                let path = path.clone();
                let id = id.clone();
                async move {
                    s3.abort_multipart(&path, &id)
                        .await
                        .map_err(S3Failure::from)
                }
            };
            let aborted = client.send(Request::Delete, abort);
            let _ = client.env.timeout(ABORT_LIMIT, aborted).await;
        }))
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
                    self.send_part().await?;
                }
            }
            Ok(())
        })
    }

    fn finish(mut self: Box<Self>) -> BoxFuture<'static, Result<(), StoreError>> {
        Box::pin(async move { self.complete().await.map_err(StoreError::from) })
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
            self.client.env.spawn("abort upload", removal);
        }
    }
}
