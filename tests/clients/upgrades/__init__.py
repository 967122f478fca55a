"""Upgrades, downgrades, and the data and interfaces of releases."""
