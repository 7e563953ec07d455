"""Read torchtitan's printed config, or else the messages with which it starts.

Source: torchtitan 0.2.2, `JobConfig.maybe_log` and `Trainer.__init__`; torchtitan 0.4.0,
`Trainer.Config.to_dict`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from math import prod
from typing import Any

from rehearsal.simulator.interop.logs.lines import (
    LogLine,
    find_count,
    find_json,
    search_lines,
)
from rehearsal.simulator.interop.logs.printed_job import PrintedJob

_DEGREE_BY_MESH_DIMENSION = {
    "pp": "pipeline_parallel_degree",
    "dp_replicate": "data_parallel_replicate_degree",
    "dp_shard": "data_parallel_shard_degree",
    "cp": "context_parallel_degree",
    "tp": "tensor_parallel_degree",
    "ep": "expert_parallel_degree",
    "dp_shard_in_ep": "expert_parallel_degree",
    "etp": "expert_tensor_parallel_degree",
}


def parse_torchtitan_log(lines: Sequence[LogLine]) -> PrintedJob:
    """Return what torchtitan printed about one job."""
    mesh = _read_mesh(lines)
    config = find_json(lines, r"Running with (?:configs|args):")
    warnings: tuple[tuple[str, str], ...] = ()
    if not config and (config := _read_messages(lines, mesh)):
        reason = "dtypes and the checkpointing policy are assumed; job.print_config logs them"
        warnings = (("the log has no config", reason),)
    # EP reuses the GPUs of other dimensions.
    sizes = [size for name, size in mesh.items() if name not in {"ep", "etp"}]
    world_size = prod(sizes) if sizes and config else 0
    return PrintedJob(torchtitan=config, world_size=world_size, warnings=warnings)


def _read_mesh(lines: Sequence[LogLine]) -> dict[str, int]:
    if match := search_lines(lines, r"device mesh with parallelism: (.*)"):
        return {name: int(size) for name, size in re.findall(r"(\w+)=(\d{1,7})\b", match[1])}
    if match := search_lines(lines, r"device mesh with \[(.*)\], \[([\d, ]*)\]"):
        sizes = map(int, re.findall(r"\d{1,7}", match[2]))
        return dict(zip(re.findall(r"\w+", match[1]), sizes, strict=False)) or {"dp_shard": 1}
    return {}


def _read_messages(lines: Sequence[LogLine], mesh: dict[str, int]) -> dict[str, Any]:
    """Rebuild a config from the start-up messages, or return an empty one."""
    model = search_lines(
        lines, r"(?:Model|Building) (?!device|\d)(\w+) ([\w.-]+?) ?(?:size: |with )"
    )
    if not (model and (seq_len := find_count(lines, r", sequence length"))):
        return {}
    parallelism: dict[str, Any] = {
        _DEGREE_BY_MESH_DIMENSION[name]: mesh[name]
        for name in _DEGREE_BY_MESH_DIMENSION.keys() & mesh
    }
    if schedule := search_lines(lines, r"Using pipeline schedule (\w+) with (\d{1,6}) microb"):
        parallelism["pipeline_parallel_schedule"] = schedule[1]
        parallelism["pipeline_parallel_microbatches"] = schedule[2]
    if search_lines(lines, r"Applied .*Async"):
        parallelism["enable_async_tensor_parallel"] = True
    mode = search_lines(lines, r"Applied (\w+) activation checkpointing")
    return {
        "model": {
            "name": model[1],
            "flavor": model[2],
            "converters": ["float8"] if search_lines(lines, r"Float8 .*training active") else [],
        },
        "training": {
            "seq_len": seq_len,
            "local_batch_size": find_count(lines, r"local batch size") or None,
            "global_batch_size": find_count(lines, r"global batch size") or None,
            "steps": find_count(lines, r", total steps"),
            "enable_cpu_offload": bool(search_lines(lines, r"Applied CPU Offloading")),
        },
        "parallelism": parallelism,
        # Its recipes use the per-operator policy.
        "activation_checkpoint": {"mode": mode[1] if mode else "none", "selective_ac_option": "op"},
        "compile": {"enable": bool(search_lines(lines, r"Compiling each TransformerBlock"))},
    }
