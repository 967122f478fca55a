"""The command line, the demo and the configuration."""
