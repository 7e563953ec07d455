"""Which host of a topology graph runs each node of a job.

Start with `node_placement.py`. It searches by what `node_traffic.py` says that the nodes send, of
which `peer_traffic.py` has the messages from worker to worker.
"""
