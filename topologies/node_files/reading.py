"""`read_node(path)`: the inside of a node from a file of NVIDIA's tools."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path

from rehearsal.topologies.node_files.inside import Inside, NodeFileError
from rehearsal.topologies.node_files.matrix import read_matrix
from rehearsal.topologies.node_files.nccl import read_xml
from rehearsal.topologies.text_files import decoded, read_bytes

_LARGEST = "1 MB"


def read_node(path: str) -> Inside:
    """Inside of a node, from a table of `nvidia-smi topo -m` or NCCL's XML.

    Raises:
        NodeFileError: the file cannot be read, or says nothing of a node.
    """
    try:
        return _read(decoded(read_bytes(Path(path), _LARGEST)))
    except UnicodeDecodeError:
        raise NodeFileError("is not UTF-8 text") from None
    except OSError as error:
        raise NodeFileError(f"cannot be read: {error.strerror}") from None
    except NodeFileError:
        raise
    except ValueError as error:
        raise NodeFileError(f"cannot be read: {error}") from None


@lru_cache(maxsize=16)
def _read(text: str) -> Inside:
    if not text.lstrip().startswith("<"):
        return read_matrix(text)
    return read_xml(text)
