"""Synchronous parameter servers: workers push gradients and pull parameters.

`process_layout` assigns the ranks, `tensor_slices` shards the tensors, and `hierarchy` routes them
within a node and then between nodes. `worker` and `host` are the two ends.
"""
