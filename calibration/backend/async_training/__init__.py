"""Asynchronous and local-update schemes, whose workers exchange parameters.

A run's ledger omits control messages, traffic between servers, forwarding within a worker, and the
collectives of Sandblaster's duplicate portions. Counts that depend on timing are not compared.
"""
