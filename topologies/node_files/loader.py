"""Load a node topology file in either of NVIDIA's formats."""

from __future__ import annotations

from pathlib import Path

from rehearsal.parsing.text_files import NotTextError, decode_text, read_bytes
from rehearsal.topologies.node_files.nccl_xml import parse_nccl_xml
from rehearsal.topologies.node_files.node_topology import NodeFileError, NodeTopology
from rehearsal.topologies.node_files.nvidia_smi import parse_nvidia_smi_topo

_MAX_FILE_SIZE = "1 MB"


def load_node_topology(path: str) -> NodeTopology:
    """Load the output of `nvidia-smi topo -m` or NCCL's topology XML.

    Raises:
        NodeFileError: The file cannot be read or does not describe a node.
    """
    try:
        text = decode_text(read_bytes(Path(path), _MAX_FILE_SIZE))
        is_xml = text.lstrip().startswith("<")
        return parse_nccl_xml(text) if is_xml else parse_nvidia_smi_topo(text)
    except NotTextError as error:
        raise NodeFileError(str(error)) from None
    except OSError as error:
        raise NodeFileError(f"cannot be read: {error.strerror}") from None
    # A `NodeFileError` is also a `ValueError`, but already has its own message.
    except NodeFileError:
        raise
    except ValueError as error:
        raise NodeFileError(f"cannot be read: {error}") from None
