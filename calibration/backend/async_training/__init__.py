"""Asynchronous and local-update schemes, whose workers exchange parameters.

A run's ledger omits control messages, traffic between servers, forwarding within a worker, and the
collectives of Sandblaster's duplicate portions. Counts that depend on timing are not compared.

Start with `rank_main.py`, the entry point of each process. `scheme_registry.py` maps a scheme to
its communication and server policy, `worker.py` trains locally, and `parameter_server.py` serves
pushes and pulls. Most other modules implement one scheme, such as `local_sgd.py` or `gossip.py`.
"""
