"""The tier suite: what an object store costs readers, producers and the metadata."""
