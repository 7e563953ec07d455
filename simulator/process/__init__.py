"""Process-level helpers: progress, atomic writes, child processes and GC control."""
