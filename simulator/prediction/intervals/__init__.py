"""Between what a measured time would lie, by how much is known of such plans."""
