"""Imports from Mosquitto, EMQX and spreadsheets."""
