apiVersion: v2
name: mainstem
description: A broker for MQTT and Kafka clients over one replicated log
type: application
version: 0.9.0-dev
appVersion: "0.9.0-dev"
kubeVersion: ">=1.25.0-0"
keywords: [mqtt, kafka]
