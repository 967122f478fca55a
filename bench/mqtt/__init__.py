"""The MQTT suite: what large fleets cost one node."""
