"""The log on disk: compaction, retention, crashes and disk faults."""
