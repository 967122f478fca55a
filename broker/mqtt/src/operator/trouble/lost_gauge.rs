//! The gauge of lost devices. Only all nodes together know whether a device is lost, so one node
//! counts for the cluster: the leader of the first partition of `__mqtt_sessions`.

use std::{net::Ipv4Addr, time::Duration};

use mainstem_admin_types::mqtt::DeviceState;
use mainstem_broker_core::{Caller, Protocol, gauges::count};
use mainstem_env::metric;
use mainstem_record::PartitionIndex;

use super::inquiry::Inquiry;
use crate::MqttAdmin;

/// The pause between two counts.
const PAUSE: Duration = Duration::from_secs(15);

impl MqttAdmin {
    /// Registers the gauge of lost devices, and starts the task that refreshes the gauge.
    pub(crate) fn start_counting_lost(&self) -> Result<(), prometheus::Error> {
        let core = &self.0.core;
        let gauge = metric!(core.registry, IntGauge "mainstem_mqtt_lost_devices",
            "Devices of the cluster that are in the state lost, up to 20,000. One node counts \
             them, and the others report 0.")?;
        let admin = self.clone();
        let refresh = async move {
            loop {
                admin.0.core.env.sleep_until_tick(PAUSE).await;
                // After a failed count the gauge keeps its value, because 0 would end the alert.
                if let Some(lost) = Box::pin(admin.count_lost()).await {
                    gauge.set(count(lost));
                }
            }
        };
        let stop = core.stop.clone();
        core.spawn("mqtt lost devices", async move {
            stop.run_until_cancelled(refresh).await;
        });
        Ok(())
    }

    /// Returns 0 if another node counts, and `None` if the count fails.
    async fn count_lost(&self) -> Option<usize> {
        let store = &self.0.sessions.sessions.store;
        if !self
            .0
            .core
            .partitions
            .leads(store.partition_id(PartitionIndex(0)))
        {
            return Some(0);
        }
        let mut inquiry = Inquiry::new(self);
        // The caller's rights decide only which names the verdicts show.
        let caller = Caller::anonymous(Protocol::Admin, (Ipv4Addr::UNSPECIFIED, 0).into(), "");
        let counted = self.count_state(&mut inquiry, &caller, DeviceState::Lost);
        Some(counted.await.ok()?.count.devices)
    }
}
