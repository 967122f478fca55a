"""The loads of the Open MQTT Benchmark Suite."""
