"""The programs, the database and the devices of the sinks suite."""
