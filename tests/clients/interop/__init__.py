"""MQTT and Kafka together: the client matrix, the mapping, schemas and Sparkplug."""
