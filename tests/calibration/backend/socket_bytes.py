"""Count the bytes that a rank writes, as the kernel sees them."""

from pathlib import Path


def count_written_bytes(run, rank_context):
    """Return the result of `run` and the bytes that it wrote. Gloo sends with `writev`."""
    start = _written_bytes()
    return run(rank_context), _written_bytes() - start


def _written_bytes():
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counters["wchar"])
