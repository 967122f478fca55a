"""Kafka clients: producing, fetching, configs, consumer groups, share groups and transactions."""
