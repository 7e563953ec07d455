"""The table of what has been worked out on each network, which all predictions of a process share.

Most variants of a plan, and many candidates of a search, send the same messages over the same
links. The table has their routes, algorithms, traffic and slowdowns. A key holds all that its entry
depends on, so no result depends on what was predicted before.
"""

from rehearsal.simulator.process.bounded_cache import BoundedCache

NETWORK_TABLE = BoundedCache(max_bytes=300e6)
