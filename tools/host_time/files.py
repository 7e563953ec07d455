"""Read and write the measured times of blocks, and the constants that are fitted to them."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

import click
import tomlkit

from rehearsal.simulator.interop.importing.versions import parse_specifiers
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.timing.library_host import CALL_COSTS_FILE, CallCosts
from tools.host_time.fit import BlockTimes

_BLOCK_TIMES_FILE = Path(__file__).with_name("block_times.toml")
_LIBRARIES = ("torch", "transformers", "peft", "torchtitan", "deepspeed")
_FORMAT_VERSION = 1


def find_library_versions() -> dict[str, str]:
    """Return the installed version of each measured library; DeepSpeed's under its record."""
    try:
        versions = {name: version(name) for name in _LIBRARIES}
    except PackageNotFoundError as error:
        raise click.UsageError(f"--measure needs {error.name}, which is not installed") from None
    successor = LIBRARIES["deepspeed"].successor
    if successor and parse_specifiers(f"=={versions['deepspeed']}").first >= successor.since:
        versions[successor.name] = versions.pop("deepspeed")
    return versions


def read_block_times() -> BlockTimes:
    """Return the stored measurements."""
    return _read_table("blocks")


def write_block_times(measured: BlockTimes, versions: Mapping[str, str]) -> None:
    """Store measurements with the versions of the libraries."""
    meaning = (
        "CPU time of forward, backward and no_grad forward, over both passes of a plain block."
        "\n# For a stack of linear layers: what FSDP adds to its forward and backward pass."
    )
    versions = {**_read_table("versions"), **versions}
    _write_tables(_BLOCK_TIMES_FILE, meaning, {"versions": versions, "blocks": measured})


def write_call_costs(costs: CallCosts) -> None:
    """Store the constants that predictions use."""
    tables: dict[str, dict[str, float]] = {}
    for (phase, name), cost in costs.items():
        tables.setdefault(phase, {})[name] = cost
    meaning = "Host time of each call in lowering/layers/library_calls.py, in kernel launches."
    _write_tables(CALL_COSTS_FILE, meaning, tables)


def _read_table(name: str) -> dict[str, Any]:
    return dict(tomllib.loads(_BLOCK_TIMES_FILE.read_text("utf-8"))[name])


def _write_tables(path: Path, meaning: str, tables: Mapping[str, object]) -> None:
    header = f"# {meaning}\n# Written by `python -m tools.host_time`.\n"
    write_text(path, header + tomlkit.dumps({"format": _FORMAT_VERSION, **tables}))
