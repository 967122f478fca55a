apiVersion: v2
name: mainstem
description: A broker for MQTT and Kafka clients over one replicated log
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.25.0-0"
keywords: [mqtt, kafka]
