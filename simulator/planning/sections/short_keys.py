"""Short spellings of plan keys, such as `nodes` for `cluster.nodes`.

A short key is the end of a dotted key or alias. It works in overrides and sweeps, but not in files,
where a key stands in its table. In a dotted key, an index from 0 selects one table of an array, as
in `cluster.groups[1].nodes`.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.key_aliases import canonical_key, key_and_aliases
from rehearsal.simulator.planning.sections.section_registry import (
    ARRAY_TABLES,
    SECTIONS,
    plan_keys,
    table_keys,
)
from rehearsal.simulator.planning.sections.synchronization_schemes import FUNCTION_KEYS

EVERYDAY_KEYS = (
    *("model.name", "model.sequence_length", "model.lora_rank", "model.quantization"),
    *("batch.global", "batch.micro", "batch.mean_length", "batch.padding"),
    *("parallelism.tensor", "parallelism.pipeline", "parallelism.context", "parallelism.expert"),
    *("parallelism.zero", "parallelism.shard", "parallelism.recompute", "parallelism.schedule"),
    "parallelism.virtual_stages",
    *("training.library", "training.precision", "training.optimizer", "training.offload"),
    "synchronization.scheme",
    *("cluster.device", "cluster.nodes", "cluster.gpus_per_node", "cluster.gpus"),
    "cluster.profile",
    *("cluster.network.link", "cluster.network.nics_per_node"),
    *("run.tokens", "run.steps", "run.epochs", "run.dataset", "run.price", "run.prices"),
    "run.node_mtbf",
)
"""The keys that most plans get by with."""

GPUS_NAME = "gpus"
"""The one short key that depends on the plan: `rollout.gpus` in RL, and else `cluster.gpus`."""
PRICES_KEY = "run.prices"
ARGUMENTS_KEY = "synchronization.arguments"
MULTIPATH_KEY = "cluster.network.multipath"
QUEUE_PAIRS_KEY = "cluster.network.queue_pairs"
WINDOW_KEY = "cluster.network.window"
BUS_BANDWIDTH_KEY = "cluster.network.bus_bandwidth"
# These keys keep their short keys when a key of any other table has the same name.
_PREFERRED_KEYS = frozenset({*EVERYDAY_KEYS, "cluster.network.topology", "parallelism.balance"})
# These tables keep their short keys when another table has a key of the same name.
_MAIN_TABLES = frozenset(
    {"model", "batch", "parallelism", "training", "synchronization", "run", "expect"}
    | {"cluster", "cluster.node", "cluster.network", "cluster.pauses", "stage_times", "device_step"}
)


_INDEXED_KEY = re.compile(r"([\w.]+)\[(-?\d{1,9})\](?:\.(\w+))?")


class IndexedKey(NamedTuple):
    """A key in one table of an array of tables, such as `cluster.groups[1].nodes`.

    Fields:
        array: The dotted key of the array.
        name: The key within the table; empty for the whole table.
    """

    array: str
    position: int
    name: str

    @property
    def dotted(self) -> str:
        """The canonical dotted key."""
        table = f"{self.array}[{self.position}]"
        return f"{table}.{self.name}" if self.name else table


def parse_indexed_key(key: str) -> IndexedKey | None:
    """Split a dotted or short key with an index; None unless it names an array of tables.

    >>> parse_indexed_key("stragglers[1].slowdown")
    IndexedKey(array='cluster.stragglers', position=1, name='slowdown')
    """
    match = _INDEXED_KEY.fullmatch(key)
    if match is None:
        return None
    for array in ARRAY_TABLES:
        if f".{array}".endswith(f".{match[1]}"):
            return IndexedKey(array, int(match[2]), match[3] or "")
    return None


def _index_keys_by_ending() -> dict[str, list[str]]:
    keys_by_ending: dict[str, list[str]] = {}
    for key in dict.fromkeys([*plan_keys(), *SECTIONS]):
        for spelling in key_and_aliases(key):
            parts = spelling.split(".")
            # `host=2` or `nvlink=1` would not read as a factor on a time.
            num_needed = 2 if key.startswith("cluster.slowdowns.") else 1
            for start in range(1, len(parts) - num_needed + 1):
                keys_by_ending.setdefault(".".join(parts[start:]), []).append(key)
    return keys_by_ending


_KEYS_BY_ENDING = _index_keys_by_ending()


def expand_key(name: str, tables: Collection[str] | None = None) -> str:
    """Return the canonical dotted key that a short key or an alias stands for.

    Unknown names are unchanged, and so are the names of top-level tables.

    Args:
        name: The key as the user wrote it.
        tables: The top-level tables that the key may belong to. Default: all.

    Raises:
        PlanError: several keys end in `name`.

    >>> expand_key("nodes"), expand_key("network.nics_per_node"), expand_key("prices.h100")
    ('cluster.nodes', 'cluster.network.nics_per_node', 'run.prices.h100')
    """
    if "[" in name and (indexed := parse_indexed_key(name)):
        return canonical_key(indexed.dotted)
    if name.startswith("prices."):
        return f"run.{name}"
    if (argument := name.removeprefix("synchronization.")).startswith("arguments."):
        return f"synchronization.{'period' if argument == 'arguments.period' else argument}"
    keys = _KEYS_BY_ENDING.get(name, [])
    if tables is not None:
        keys = [key for key in keys if key.partition(".")[0] in tables]
    if not keys or name in SECTIONS:
        return canonical_key(name)
    keys = (
        [key for key in keys if key in _PREFERRED_KEYS]
        or [key for key in keys if key.rpartition(".")[0] in _MAIN_TABLES]
        or keys
    )
    if len(keys) > 1:
        problem = f"is ambiguous: it could be {' or '.join(keys)}"
        hint = "use the dotted key"
        if "." not in name and name not in FUNCTION_KEYS:
            hint += f", or arguments.{name} for a scheme function's argument"
        raise PlanError([PlanIssue(name, problem, hint)], "the request")
    return keys[0]


def expand_value_key(name: str, tables: Collection[str] | None = None) -> str:
    """Expand a key that is known to hold a value, so that `model` stands for `model.name`."""
    return "model.name" if name == "model" else expand_key(name, tables)


def is_plan_key(key: str) -> bool:
    """Return whether a canonical dotted key holds a value."""
    if "[" in key and (indexed := parse_indexed_key(key)):
        return not indexed.name or indexed.name in table_keys(indexed.array)
    open_tables = (f"{PRICES_KEY}.", f"{BUS_BANDWIDTH_KEY}.", f"{ARGUMENTS_KEY}.")
    return key in plan_keys() or key.startswith(open_tables)
