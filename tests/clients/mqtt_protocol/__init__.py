"""MQTT clients: delivery, sessions, retained messages, wills, routes and shared subscriptions."""
