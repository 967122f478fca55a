"""The path of a fleet's messages from MQTT devices to a Kafka consumer, and what the messages cost in the log."""
