"""One module per kind of parallelism, built on torch's own where that exists."""
