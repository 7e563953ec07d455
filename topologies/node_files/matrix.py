"""The table that `nvidia-smi topo -m` prints, as people save it.

A prompt and other output may stand around it, the head may be underlined, and each
line may be a comment or a quotation.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rehearsal.topologies.node_files.inside import (
    DISTANCES,
    MOST_ENDS,
    NODE,
    SYS,
    Inside,
    NodeFileError,
)

# Colours, of which an editor may have dropped the escape character.
_COLOUR = re.compile(r"\x1b\[[\d;]*[A-Za-z]|\x1b\(B|\[\d{0,2}m")
_DEVICE = re.compile(r"GPU\d+")
_NVLINKS = re.compile(r"NV(\d{1,3})")
_OLD = {"SOC": "SYS", "PSB": "PIX"}  # names of drivers before 2018
_STATUSES = {"X", "OK", "CNS", "GNS", "TNS", "NS", "DR", "NA", "U"}
_WRITES = "expected NV#, PIX, PXB, PHB, NODE or SYS"


class _Table(NamedTuple):
    """One table: its columns, its rows by name, and each row's processors."""

    columns: tuple[str, ...]
    rows: dict[str, tuple[str, ...]]
    affinity: dict[str, str]


def read_matrix(text: str) -> Inside:
    """Inside of the node of which a text has the table.

    Raises:
        NodeFileError: it has none, or one with a fault.
    """
    tables = _tables(_COLOUR.sub("", text))
    if not tables:
        raise NodeFileError(
            "has no GPU matrix; save the output of `nvidia-smi topo -m`, or the"
            " file that NCCL writes to NCCL_TOPO_DUMP_FILE"
        )
    paths = [table for table in tables if not _is_status(table)]
    read = {_inside(table) for table in paths or tables}
    if len(read) > 1:
        raise NodeFileError("has different matrices for several nodes; keep only one node's matrix")
    return read.pop()


def _tables(text: str) -> list[_Table]:
    tables: list[_Table] = []
    for line in text.splitlines():
        words = line.strip("#>|/* \t").split()
        if not words:
            continue
        if _DEVICE.fullmatch(words[0]) and "X" not in words:
            columns = [*words, "CPU"]
            tables.append(_Table(tuple(columns[: columns.index("CPU")]), {}, {}))
        elif tables and words[0] in tables[-1].columns:
            table = tables[-1]
            end = len(table.columns) + 1
            table.rows.setdefault(words[0], tuple(words[1:end]))
            table.affinity.setdefault(words[0], "".join(words[end : end + 1]))
    return tables


def _is_status(table: _Table) -> bool:
    """Whether a table is that of `nvidia-smi topo -p2p`, which names no paths."""
    return {cell for row in table.rows.values() for cell in row} <= _STATUSES


def _is_cell(word: str) -> bool:
    known = word in DISTANCES or word in _OLD
    return known or _NVLINKS.fullmatch(word) is not None


def _inside(table: _Table) -> Inside:
    devices = [name for name in table.columns if _DEVICE.fullmatch(name)]
    names = [*devices, *(name for name in table.columns if name not in devices)]
    if len(set(names)) < len(names) or len(names) > MOST_ENDS:
        raise NodeFileError(
            f"has an invalid header of {len(names)} columns; each column name must be unique"
        )
    for name in devices:
        row = table.rows.get(name, ())
        if len(row) < len(names):
            problem = f"{len(row)} of {len(names)} columns" if row else "no row"
            raise NodeFileError(
                f"has {problem} for {name} in its GPU matrix; save the complete"
                " output of `nvidia-smi topo -m`"
            )
    said = {name: dict(zip(table.columns, row, strict=False)) for name, row in table.rows.items()}
    cells = [[_cell(said, a, b) for b in names] for a in names]
    nvlinks = [[_number(cells[a][b]) for b in range(len(devices))] for a in range(len(devices))]
    known = [[_distance(cell) for cell in row] for row in cells]
    places = [table.affinity.get(name, "") for name in names]
    near = tuple(
        tuple(
            _followed(known, a, b, is_near=places[a] == places[b] != "")
            if distance < 0
            else distance
            for b, distance in enumerate(row)
        )
        for a, row in enumerate(known)
    )
    return Inside(len(devices), near, tuple(map(tuple, nvlinks)))


def _cell(said: Mapping[str, Mapping[str, str]], a: str, b: str) -> str:
    """What joins two ends; empty where neither row says it."""
    if a == b:
        return "X"
    there = said.get(a, {}).get(b, "")
    back = said.get(b, {}).get(a, "")
    for cell in (there, back):
        if cell and not (_is_cell(cell) and cell != "X"):
            raise NodeFileError(
                f"has the unknown connection type {cell!r} between {a} and {b}; {_WRITES}"
            )
    if there and back and there != back:
        problem = f"lists {there} from {a} to {b}, and {back} from {b} to {a}"
        raise NodeFileError(f"{problem}; the matrix must be symmetric")
    return there or back


def _number(cell: str) -> int:
    """NVLinks that a cell names."""
    match = _NVLINKS.fullmatch(cell)
    return int(match[1]) if match else 0


def _distance(cell: str) -> int:
    """Distance over PCIe that a cell names; -1 for one that does not."""
    name = _OLD.get(cell, cell)
    return DISTANCES.index(name) if name in DISTANCES else -1


def _followed(near: Sequence[Sequence[int]], a: int, b: int, *, is_near: bool) -> int:
    """Distance of two ends, as far as their distances to others say it.

    In a tree the two longest of three distances are equal.

    Args:
        near: distances; below 0 where not known.
        a, b: the ends.
        is_near: whether both are on the same processors.
    """
    pairs = [(x, y) for x, y in zip(near[a], near[b], strict=True) if x > 0 and y > 0]
    unlike = [max(pair) for pair in pairs if pair[0] != pair[1]]
    if unlike:
        return max(unlike)
    return min([NODE if is_near else SYS, *(x for x, _ in pairs)])
