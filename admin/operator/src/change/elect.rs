//! Elections of partition leaders.

use std::time::Duration;

use mainstem_admin_types::{
    common::Error,
    operator::{Elect, Elected},
};
use mainstem_broker_core::{Caller, Election, ErrorCode};
use mainstem_broker_security::{Operation, Resource};

use crate::{Operator, partitions_of};

/// The timeout of an election. An election that times out may still take effect.
const ELECTION_WAIT: Duration = Duration::from_secs(60);

impl Operator {
    /// Elects leaders as ElectLeaders does.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`], or [`Error::Invalid`] for a partition without a topic.
    pub async fn elect(&self, caller: &Caller, elect: Elect) -> Result<Elected, Error> {
        self.authorize(caller, Operation::Alter, Resource::Cluster)?;
        let core = self.core();
        let image = core.cluster_admin.newest_image().await?;

        let mut ids = Vec::new();
        if let Some(name) = &elect.topic {
            let topic = self.find_topic(caller, Operation::Describe, name).await?;
            ids = partitions_of(&topic, elect.partition)?;
        } else if elect.partition.is_some() {
            return Err(Error::Invalid("a partition needs a topic".to_owned()));
        } else {
            for topic in image.topics.keys().filter_map(|name| image.topic(name)) {
                ids.extend(partitions_of(topic, None)?);
            }
        }

        let (election, operation) = if elect.unclean {
            (Election::Unclean, "elect-unclean-leaders")
        } else {
            (Election::Preferred, "elect-leaders")
        };
        // The audit event comes first, because an interrupted election may still take effect.
        self.audit(caller, operation, Resource::Cluster);
        let give_up = core.env.sleep(ELECTION_WAIT);
        let outcomes = Box::pin(core.cluster_admin.elect_leaders(election, &ids, give_up)).await;

        let mut elected = 0;
        let mut failures = Vec::new();
        for (id, outcome) in outcomes {
            match outcome {
                Ok(()) => elected += 1,
                Err(error) if error.code == ErrorCode::ElectionNotNeeded => {}
                Err(error) => {
                    let is_visible = image.topic_by_id(id.topic).is_some_and(|topic| {
                        self.allows(caller, Operation::Describe, Resource::Topic(&topic.name))
                    });
                    failures.push(if is_visible {
                        format!("{}: {}", core.node.partition_name(id), error.message)
                    } else {
                        format!("(hidden): {}", error.code.text())
                    });
                }
            }
        }
        Ok(Elected { elected, failures })
    }
}
