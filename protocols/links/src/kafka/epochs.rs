//! The producer id and the epochs of a Kafka link, by which the remote rejects a former owner (I-LINK-5).
//!
//! The owners of a link share one producer id. Each owner reserves a range of epochs in the
//! checkpoint, and the next owner begins above that range. A former owner cannot store a
//! checkpoint, and so stays at lower epochs. Unlike a transactional id, this scheme needs no
//! further right at the remote.

use mainstem_record::{Member, ProducerEpoch, ProducerId, murmur2};

use crate::{
    checkpoint::{SharedProducer, Source},
    failure::Failure,
    running::Running,
};

/// The epochs of one reservation. An attempt needs one more for each batch that the remote rejects.
const RESERVED: u16 = 64;
/// The epoch from which a node that was also the previous owner takes a new producer id.
const RENEW_FROM: u16 = 16_384;
const EPOCH_MAX: u16 = i16::MAX as u16;

/// Returns the producer id and the first epoch of an attempt. `fresh` is the pair that the remote
/// has just assigned.
pub(super) async fn begin(
    link: &Running,
    remote: Source,
    fresh: (ProducerId, ProducerEpoch),
) -> Result<(ProducerId, ProducerEpoch), Failure> {
    let image = link.broker.image();
    let me = link.selection.node.me();

    let both = format!("{} {}", image.cluster_id, remote.cluster());
    let clusters = murmur2(both.as_bytes()).cast_unsigned();
    let may_run = |owner: &Member| {
        let node = image.brokers.get(&owner.broker);
        *owner != me && node.is_some_and(|node| node.incarnation == owner.incarnation)
    };
    let stored = link.producer.lock().clone();
    let kept = stored.filter(|stored| {
        let follows_itself = stored.owners.last() == Some(&me);
        let end = if follows_itself {
            RENEW_FROM
        } else {
            EPOCH_MAX - RESERVED
        };
        stored.clusters == clusters
            && stored.unused_epoch < end
            && stored.owners.iter().any(may_run)
    });

    let mut shared = kept.unwrap_or(SharedProducer {
        clusters,
        id: fresh.0.0,
        unused_epoch: fresh.1.0.cast_unsigned(),
        owners: Vec::new(),
    });
    shared.owners.retain(may_run);
    shared.owners.push(me);

    let id = ProducerId(shared.id);
    let first = ProducerEpoch(shared.unused_epoch.cast_signed());
    *link.producer.lock() = Some(shared);
    reserve(link, id, first).await?;
    Ok((id, first))
}

/// Returns once the link may send with `epoch`. An error ends the attempt.
pub(super) async fn reserve(
    link: &Running,
    id: ProducerId,
    epoch: ProducerEpoch,
) -> Result<(), Failure> {
    let epoch = epoch.0.cast_unsigned();
    {
        let mut producer = link.producer.lock();
        let shared = producer.as_mut().filter(|shared| shared.id == id.0);
        let Some(shared) = shared.filter(|shared| shared.unused_epoch <= epoch) else {
            return Ok(());
        };
        shared.unused_epoch = epoch + RESERVED;
    }
    link.save().await
}
