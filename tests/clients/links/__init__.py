"""Links to other MQTT and Kafka brokers."""
