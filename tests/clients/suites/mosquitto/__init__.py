"""Downloads Mosquitto's tests, and runs them against Mainstem."""
