"""The admin API, and the views of records and devices that it serves."""
