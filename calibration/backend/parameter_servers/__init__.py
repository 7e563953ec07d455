"""Synchronous parameter servers: workers push gradients and pull parameters.

`process_layout` assigns the ranks, `tensor_slices` shards the tensors, and `hierarchical_push_pull`
routes them within and between nodes. `worker` and `host` are the two ends.

Start with `worker.py`. `server.py` holds one shard and its optimizers.
"""
