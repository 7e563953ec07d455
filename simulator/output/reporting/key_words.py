"""Name plan keys and their values in words, such as `4 NICs per node`; see `key_words.toml`."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection
from functools import cache
from pathlib import Path

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.planning.parallelism_kinds import KIND_KEY, find_kind
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.section_registry import strip_array_indices
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS, GROUPS_KEY
from rehearsal.units import format_count

_MAX_PLAIN_COUNT = 1e6  # so that token counts read as `300 B`


@cache
def _load_words() -> dict[str, list[str]]:
    return tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))


def _find_words(key: str) -> list[str]:
    table, _, own = key.rpartition(".")
    name = re.sub(r"[._]", " ", shortest_name(key))
    words = _load_words().get(strip_array_indices(key) if "[" in key else key)
    if words is None and table != KIND_KEY:  # its entry is for the kinds, and not for its keys
        words = _load_words().get(table)
    words = words or [name, f"{name} {{}}"]
    if "[" in table:
        words = [each.replace("{table}", table.rpartition(".")[2]) for each in words]
    return [each.replace("{key}", _name_device(own)) for each in words]


def name_key(key: str) -> str:
    """Return how a title or an axis names a canonical dotted key."""
    return _find_words(key)[0]


def name_value(key: str, value: object) -> str:
    """Return how a sentence names the value of a key.

    >>> name_value("run.tokens", 73e9), name_value("model.fused_loss", True)
    ('73 B tokens', 'fused loss on')
    """
    name, phrase = _find_words(key)
    if value is None:
        return f"the default {name}"
    if key == KIND_KEY and (kind := find_kind(value)):
        return "FSDP" if kind == "fsdp" else phrase.format(kind)
    if value == "none":
        return f"no {name}"
    if isinstance(value, bool):
        return f"{name} {'on' if value else 'off'}"
    plural_suffix = "" if value == 1 else "s"
    return phrase.replace("(s)", plural_suffix).replace("{}", label_value(key, value))


def label_value(key: str, value: object) -> str:
    """Return how a table labels a value. Numbers lose no digits, so that labels are distinct."""
    if key.endswith(("cluster.device", "].device")) and value is not None:
        return _name_device(str(value))  # `--over device=3060` gives a number
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int | float):
        if key.startswith("run.price") or key.endswith("].price"):
            return f"${value:,.2f}" if value == round(value, 2) else f"${value}"
        is_short = _MAX_PLAIN_COUNT <= value < 1e18 and value == float(f"{value:.3g}")
        return format_count(value) if is_short else f"{value:,}".removesuffix(".0")
    return "default" if value is None else str([*value] if isinstance(value, tuple) else value)


def name_hardware(cluster: ClusterSection, swept_keys: Collection[str]) -> str:
    """Return what a title adds to a model's name, such as ` on 32 H100`, unless that is swept."""
    if "cluster.device" in swept_keys or cluster.stragglers:
        return ""
    if cluster.groups:
        return _name_groups(cluster, swept_keys)
    count = f"{cluster.num_devices:,} " if CLUSTER_SIZE_KEYS.isdisjoint(swept_keys) else ""
    return f" on {count}{name_gpu_type(cluster.device)}"


def _name_groups(cluster: ClusterSection, swept_keys: Collection[str]) -> str:
    """Name a cluster's groups, such as ` on 16 H100 and A100 (groups[1])` if that one grows."""
    if GROUPS_KEY in swept_keys:
        return ""
    names = []
    for index, group in enumerate(cluster.groups):
        table = f"groups[{index}]"
        name = name_gpu_type(group.device)
        if f"cluster.{table}.device" in swept_keys or f"cluster.{table}" in swept_keys:
            names.append(table)
        elif f"cluster.{table}.nodes" in swept_keys:
            names.append(f"{name} ({table})")
        elif group.nodes and CLUSTER_SIZE_KEYS.isdisjoint(swept_keys):
            names.append(f"{group.nodes * cluster.gpus_per_node:,} {name}")
        elif group.nodes:
            names.append(name)
    return f" on {join_names(names, 'and')}"


def name_gpu_type(device: str) -> str:
    """Return how a sentence names a device of the catalogue, or the file of one."""
    return _name_device(Path(device).name.removesuffix(".toml"))


def _name_device(name: str) -> str:
    """Spell a model number such as `b200` as its vendor does, but leave words and paths."""
    return name.upper() if re.fullmatch(r"[a-z]{1,3}-?\d[\w-]*", name) else name
