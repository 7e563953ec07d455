"""Read logs and traces, which may be gzipped, with a bound on their size."""

from __future__ import annotations

import gzip
from pathlib import Path

_GZIP_MAGIC = b"\x1f\x8b"
_MAX_CHUNK_BYTES = 1_000_000  # a single `read` would allocate the whole limit


def read_decompressed(path: Path, max_bytes: int) -> bytearray:
    """Return the first `max_bytes` of a file, after decompressing it if it is gzipped.

    Raises:
        OSError, EOFError, zlib.error: The file cannot be read, or its compression is damaged.
    """
    content = bytearray()
    with path.open("rb") as file:
        stream = gzip.GzipFile(fileobj=file) if file.peek()[:2] == _GZIP_MAGIC else file
        while chunk := stream.read(min(_MAX_CHUNK_BYTES, max_bytes - len(content))):
            content += chunk
    return content
