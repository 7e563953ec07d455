"""Process-level helpers: progress, atomic writes, child processes, caching and GC control.

The modules know nothing about training, and each can be read on its own. `progress.py` is the
indicator of long commands, `resource_limits.py` rejects work that would take too much time or
memory, and `atomic_write.py` saves output files.
"""
