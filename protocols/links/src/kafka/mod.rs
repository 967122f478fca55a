//! Kafka links.

use crate::{failure::Failure, remote::Remote, running::Running};

pub(crate) async fn probe(_: &Remote) -> Result<(), Failure> {
    Err(Failure::blocked("Kafka links are not supported"))
}

pub(crate) async fn run(_: &Running) -> Failure {
    Failure::blocked("Kafka links are not supported")
}
