"""Many predictions of one kind: on all cores or a cluster, and kept as they come."""
