"""Parse the saved output of `nvidia-smi topo -m`.

The matrix may be surrounded by a prompt and other output, its header may be underlined, and its
lines may be commented out or quoted.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from itertools import product
from typing import NamedTuple

from rehearsal.topologies.node_files.node_topology import (
    MAX_ENDPOINTS,
    NODE,
    PCIE_DISTANCES,
    SYS,
    NodeFileError,
    NodeTopology,
)

# ANSI colour codes. An editor may have dropped the escape character.
_ANSI_ESCAPE = re.compile(r"\x1b\[[\d;]*[A-Za-z]|\x1b\(B|\[\d{0,2}m")
_GPU_NAME = re.compile(r"GPU\d+")
_NVLINK_CELL = re.compile(r"NV(\d{1,3})")
_LEGACY_DISTANCES = {"SOC": "SYS", "PSB": "PIX"}  # used by drivers before 2018
_P2P_STATUSES = {"X", "OK", "CNS", "GNS", "TNS", "NS", "DR", "NA", "U"}
_EXPECTED_CELLS = "expected NV#, PIX, PXB, PHB, NODE or SYS"


class _TopoMatrix(NamedTuple):
    """A matrix printed by `nvidia-smi topo`: column names, rows and CPU affinities."""

    columns: tuple[str, ...]
    rows: dict[str, tuple[str, ...]]
    affinity: dict[str, str]


def parse_nvidia_smi_topo(text: str) -> NodeTopology:
    """Parse the node topology from text that contains the matrix.

    Raises:
        NodeFileError: The matrix is missing or invalid.
    """
    matrices = _find_matrices(_ANSI_ESCAPE.sub("", text))
    if not matrices:
        raise NodeFileError(
            "has no GPU matrix; save the output of `nvidia-smi topo -m`, or the"
            " file that NCCL writes to NCCL_TOPO_DUMP_FILE"
        )
    topology_matrices = [matrix for matrix in matrices if not _is_p2p_status(matrix)]
    topologies = {_matrix_to_topology(matrix) for matrix in topology_matrices or matrices}
    if len(topologies) > 1:
        raise NodeFileError("has different matrices for several nodes; keep only one node's matrix")
    return topologies.pop()


def _find_matrices(text: str) -> list[_TopoMatrix]:
    matrices: list[_TopoMatrix] = []
    for line in text.splitlines():
        words = line.strip("#>|/* \t").split()
        if not words:
            continue
        if _GPU_NAME.fullmatch(words[0]) and "X" not in words:
            column_names = [*words, "CPU"]
            matrices.append(_TopoMatrix(tuple(column_names[: column_names.index("CPU")]), {}, {}))
        elif matrices and words[0] in matrices[-1].columns:
            matrix = matrices[-1]
            end = len(matrix.columns) + 1
            matrix.rows.setdefault(words[0], tuple(words[1:end]))
            matrix.affinity.setdefault(words[0], "".join(words[end : end + 1]))
    return matrices


def _is_p2p_status(matrix: _TopoMatrix) -> bool:
    """Return whether a matrix is the output of `nvidia-smi topo -p2p` instead."""
    return {cell for row in matrix.rows.values() for cell in row} <= _P2P_STATUSES


def _is_connection_type(word: str) -> bool:
    is_pcie = word in PCIE_DISTANCES or word in _LEGACY_DISTANCES
    return is_pcie or _NVLINK_CELL.fullmatch(word) is not None


def _matrix_to_topology(matrix: _TopoMatrix) -> NodeTopology:
    # The endpoints are ordered with the GPUs first. Only they must have complete rows.
    devices = [name for name in matrix.columns if _GPU_NAME.fullmatch(name)]
    names = [*devices, *(name for name in matrix.columns if name not in devices)]
    if len(set(names)) < len(names) or len(names) > MAX_ENDPOINTS:
        raise NodeFileError(
            f"has an invalid header of {len(names)} columns; each column name must be unique"
        )
    for name in devices:
        row = matrix.rows.get(name, ())
        if len(row) < len(names):
            problem = f"{len(row)} of {len(names)} columns" if row else "no row"
            raise NodeFileError(
                f"has {problem} for {name} in its GPU matrix; save the complete"
                " output of `nvidia-smi topo -m`"
            )
    cells_by_name = {
        name: dict(zip(matrix.columns, row, strict=False)) for name, row in matrix.rows.items()
    }
    cells = [[_connection_type(cells_by_name, a, b) for b in names] for a in names]
    nvlinks = [
        [_nvlink_count(cells[a][b]) for b in range(len(devices))] for a in range(len(devices))
    ]

    # A cell that shows NVLinks hides the pair's PCIe distance, which is then inferred.
    listed_distances = [[_pcie_distance(cell) for cell in row] for row in cells]
    affinities = [matrix.affinity.get(name, "") for name in names]
    distances = [list(row) for row in listed_distances]
    for a, b in product(range(len(names)), repeat=2):
        if listed_distances[a][b] < 0:
            same_affinity = affinities[a] == affinities[b] != ""
            distances[a][b] = _infer_distance(listed_distances, a, b, same_affinity=same_affinity)
    return NodeTopology(len(devices), tuple(map(tuple, distances)), tuple(map(tuple, nvlinks)))


def _connection_type(cells_by_name: Mapping[str, Mapping[str, str]], a: str, b: str) -> str:
    """Return the connection type of two endpoints, such as `PIX`, or "" if it is not listed."""
    if a == b:
        return "X"
    forward = cells_by_name.get(a, {}).get(b, "")
    reverse = cells_by_name.get(b, {}).get(a, "")
    for cell in (forward, reverse):
        if cell and not (_is_connection_type(cell) and cell != "X"):
            raise NodeFileError(
                f"has the unknown connection type {cell!r} between {a} and {b}; {_EXPECTED_CELLS}"
            )
    if forward and reverse and forward != reverse:
        problem = f"lists {forward} from {a} to {b}, and {reverse} from {b} to {a}"
        raise NodeFileError(f"{problem}; the matrix must be symmetric")
    return forward or reverse


def _nvlink_count(cell: str) -> int:
    match = _NVLINK_CELL.fullmatch(cell)
    return int(match[1]) if match else 0


def _pcie_distance(cell: str) -> int:
    """Return the PCIe distance that a cell names, or -1 if it names none."""
    name = _LEGACY_DISTANCES.get(cell, cell)
    return PCIE_DISTANCES.index(name) if name in PCIE_DISTANCES else -1


def _infer_distance(
    distances: Sequence[Sequence[int]], a: int, b: int, *, same_affinity: bool
) -> int:
    """Infer the PCIe distance of `a` and `b` from their distances to other endpoints.

    In a tree, the two longest of three pairwise distances are equal.

    Args:
        distances: Negative where unknown.
        same_affinity: Whether both endpoints have the same CPU affinity.
    """
    pairs = [(x, y) for x, y in zip(distances[a], distances[b], strict=True) if x > 0 and y > 0]
    implied_distances = [max(pair) for pair in pairs if pair[0] != pair[1]]
    if implied_distances:
        return max(implied_distances)
    return min([NODE if same_affinity else SYS, *(x for x, _ in pairs)])
