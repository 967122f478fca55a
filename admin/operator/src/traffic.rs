//! Collects the client traffic and the recent denials of all nodes.

use std::{cmp::Reverse, collections::BTreeMap};

use mainstem_admin_types::{
    common::{Error, Page},
    operator::{NodeTraffic, RatedTopic, Rates, Reports, Topic, TopicRates, Traffic},
    security::Denial,
};
use mainstem_broker_core::{Caller, query::fanout};
use mainstem_broker_security::{BanTarget, Operation};
use prometheus::proto::MetricFamily;

use super::{
    Operator,
    rpc::{Answer, Request},
};

/// Whether a value of the label `listener` or `protocol` counts as MQTT, rather than as Kafka. A named
/// MQTT listener has the label `mqtt.NAME`.
fn is_mqtt_label(value: &str) -> bool {
    ["mqtt", "mqtt-ws", "mqtt-tls", "mqtt-wss"].contains(&value) || value.starts_with("mqtt.")
}

fn field_of<'a>(metric: &str, traffic: &'a mut Traffic) -> Option<&'a mut u64> {
    Some(match metric {
        "mainstem_connections" => &mut traffic.connections,
        "mainstem_produced_records_total" => &mut traffic.records_in,
        "mainstem_fetched_records_total" => &mut traffic.records_out,
        "mainstem_received_bytes_total" => &mut traffic.bytes_in,
        "mainstem_sent_bytes_total" => &mut traffic.bytes_out,
        _ => return None,
    })
}

fn add(sum: &mut TopicRates, rates: TopicRates) {
    sum.records_in += rates.records_in;
    sum.bytes_in += rates.bytes_in;
    sum.records_out += rates.records_out;
    sum.bytes_out += rates.bytes_out;
}

impl Operator {
    /// Returns the Kafka and MQTT client traffic counters of every broker and gateway, sorted by
    /// node.
    pub async fn traffic(&self) -> Reports<NodeTraffic> {
        let ask = |answer| match answer {
            Answer::Traffic(traffic) => Some(vec![traffic]),
            _ => None,
        };
        self.reports(Request::Traffic, ask).await
    }

    /// Returns the requests that the ACLs have recently denied at every broker and gateway, newest
    /// first.
    pub async fn denials(&self) -> Reports<Denial> {
        let ask = |answer| match answer {
            Answer::Denials(denials) => Some(denials),
            _ => None,
        };
        let mut reports = self.reports(Request::Denials, ask).await;
        reports.items.sort_by_key(|denial| Reverse(denial.time_ms));
        reports
    }

    /// Whether a connection of any protocol has the user, client id or address of `target`, at the
    /// nodes that answer.
    pub async fn has_connection(&self, target: BanTarget) -> bool {
        let ask = |answer| match answer {
            Answer::HasConnection(is_found) => Some(vec![is_found]),
            _ => None,
        };
        let reports = self.reports(Request::HasConnection(target), ask).await;
        reports.items.contains(&true)
    }

    /// Returns the rates of a topic, summed over all brokers and gateways.
    ///
    /// # Errors
    /// [`Error::Denied`] or [`Error::NotFound`].
    pub async fn rates(&self, caller: &Caller, name: &str) -> Result<Rates, Error> {
        let topic = self.find_topic(caller, Operation::Describe, name).await?;
        let ask = |answer| match answer {
            Answer::Rates(rates) => Some(vec![rates]),
            _ => None,
        };
        let Reports { items, unreachable } = self.reports(Request::Rates(topic.id), ask).await;
        let mut per_second = TopicRates::default();
        for rates in items {
            add(&mut per_second, rates);
        }
        Ok(Rates {
            per_second,
            unreachable,
        })
    }

    /// Adds each topic's traffic rates to a page of [`Operator::topics`], with one request to each
    /// node.
    pub async fn with_rates(&self, page: Page<Topic>) -> Page<RatedTopic> {
        let image = self.core().image();
        let id_of = |topic: &Topic| image.topics.get(&topic.name).copied();
        let ids: Vec<_> = page.items.iter().filter_map(id_of).collect();
        let answers = fanout::ask_all(&self.0, Request::RatesOfTopics(ids.clone())).await;

        let mut sums = BTreeMap::new();
        if answers.unreachable.is_empty() {
            for (_, answer) in answers.answered {
                let Answer::RatesOfTopics(all) = answer else {
                    continue;
                };
                for (id, rates) in ids.iter().zip(all) {
                    add(sums.entry(*id).or_default(), rates);
                }
            }
        }

        page.filter_map(|topic| {
            let per_second = id_of(&topic).and_then(|id| sums.get(&id).copied());
            Some(RatedTopic { topic, per_second })
        })
    }

    pub(super) async fn reports<T>(
        &self,
        request: Request,
        items: fn(Answer) -> Option<Vec<T>>,
    ) -> Reports<T> {
        let answers = fanout::ask_all(&self.0, request).await.of(items);
        let answered = answers.answered.into_iter();
        Reports {
            items: answered.flat_map(|(_, items)| items).collect(),
            unreachable: answers.unreachable,
        }
    }

    /// Reads this node's traffic from the metrics, so that the console and Prometheus agree.
    pub(super) fn own_traffic(&self) -> NodeTraffic {
        self.traffic_in(&self.core().registry.gather())
    }

    pub(super) fn traffic_in(&self, families: &[MetricFamily]) -> NodeTraffic {
        let mut kafka = Traffic::default();
        let mut mqtt = Traffic::default();
        for family in families {
            for metric in family.get_metric() {
                let is_mqtt = metric
                    .get_label()
                    .iter()
                    .any(|label| is_mqtt_label(label.value()));
                let traffic = if is_mqtt { &mut mqtt } else { &mut kafka };
                if let Some(field) = field_of(family.name(), traffic) {
                    let value = metric.get_counter().get_value() + metric.get_gauge().get_value();
                    *field += value as u64;
                }
            }
        }
        NodeTraffic {
            node: self.core().node_id().0,
            time_ms: self.core().env.wall_ms(),
            kafka,
            mqtt,
        }
    }

    pub(super) fn has_own_connection(&self, target: &BanTarget) -> bool {
        let security = self.0.broker.security();
        security.is_some_and(|enabled| enabled.admission().has_connection(target))
    }

    pub(super) fn own_denials(&self) -> Vec<Denial> {
        let security = self.0.broker.security();
        security.map_or_else(Vec::new, |enabled| enabled.audit().recent_denials())
    }
}
