"""Health, usage, lag, the dashboard and the alerts."""
