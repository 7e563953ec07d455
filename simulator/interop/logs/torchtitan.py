"""Read torchtitan's printed config or start-up messages, and its step times and memory.

Source: torchtitan 0.2.2, `JobConfig.maybe_log`, `Trainer.__init__` and `MetricsProcessor.log`;
torchtitan 0.4.0, `Trainer.Config.to_dict`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from math import inf, prod
from typing import Any

from rehearsal.simulator.interop.logs.lines import (
    NUMBER,
    LogLine,
    compile_count,
    find_count,
    find_json,
    parse_counts,
    search_lines,
)
from rehearsal.simulator.interop.logs.printed_job import PrintedJob
from rehearsal.simulator.interop.logs.step_records import LogInterval
from rehearsal.units import Bytes, parse_quantity

_CONFIG = r"Running with (?:configs|args):"
_MESH = "device mesh with "

NAME = "torchtitan"
CONFIGURATION = f"{_CONFIG}|{_MESH}"
START_UP = "Starting job: "
TRAINING = "Training starts at step"

_STEP = re.compile(r"(?<!validate )step: *(\d+) .*?\b[tw]ps: *(\d[\d,]*)")
_MEMORY = re.compile(rf"memory: *({NUMBER})GiB")
_GIB = parse_quantity("1 GiB", "B")
_GLOBAL_BATCH = ", global batch size"
_SEQUENCE_LENGTH = ", sequence length"
_SETTINGS = {
    "batch.global": compile_count(_GLOBAL_BATCH),
    "batch": re.compile(r"(?<!\d)(\d+) tokens per train step"),
    "model.sequence_length": compile_count(_SEQUENCE_LENGTH),
}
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
    mesh = next(filter(None, (_parse_mesh(line.text) for line in lines)), {})
    config = find_json(lines, _CONFIG)
    warnings: tuple[tuple[str, str], ...] = ()
    if not config and (config := _read_messages(lines, mesh)):
        reason = "dtypes and the checkpointing policy are assumed; job.print_config logs them"
        warnings = (("the log has no config", reason),)
    world_size = _count_gpus(mesh) if mesh and config else 0
    return PrintedJob(torchtitan=config, world_size=world_size, warnings=warnings)


def parse_settings(text: str) -> dict[str, int]:
    """Return the settings that a line states, by plan key."""
    mesh = _parse_mesh(text)
    return {"cluster": _count_gpus(mesh)} if mesh else parse_counts(text, _SETTINGS)


def parse_step(text: str, tokens_per_gpu: float) -> tuple[LogInterval, Bytes] | None:
    """Return the steps and the peak reserved memory that a line reports, if it does.

    torchtitan logs tokens per second and GPU, so a step time needs the tokens per step and GPU.
    """
    if not (match := _STEP.search(text)):
        return None
    tokens_per_s = int(match[2].replace(",", ""))
    memory = _MEMORY.search(text)
    step_time = tokens_per_gpu / tokens_per_s if tokens_per_s else inf
    return LogInterval(int(match[1]), step_time), float(memory[1]) * _GIB if memory else 0.0


def _parse_mesh(text: str) -> dict[str, int]:
    """Return the size of each dimension of the device mesh that a line describes, if it does."""
    _, has_mesh, dimensions = text.partition(_MESH)
    if not has_mesh:
        return {}
    if dimensions.startswith("parallelism: "):
        return {name: int(size) for name, size in re.findall(r"(\w+)=(\d{1,7})\b", dimensions)}
    if match := re.match(r"\[(.*)\], \[([\d, ]*)\]", dimensions):
        sizes = map(int, re.findall(r"\d{1,7}", match[2]))
        return dict(zip(re.findall(r"\w+", match[1]), sizes, strict=False)) or {"dp_shard": 1}
    return {}


def _count_gpus(mesh: Mapping[str, int]) -> int:
    # EP reuses the GPUs of other dimensions.
    return prod(size for name, size in mesh.items() if name not in {"ep", "etp"})


def _read_messages(lines: Sequence[LogLine], mesh: dict[str, int]) -> dict[str, Any]:
    """Rebuild a config from the start-up messages, or return an empty one."""
    model = search_lines(
        lines, r"(?:Model|Building) (?!device|\d)(\w+) ([\w.-]+?) ?(?:size: |with )"
    )
    if not (model and (seq_len := find_count(lines, _SEQUENCE_LENGTH))):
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
            "global_batch_size": find_count(lines, _GLOBAL_BATCH) or None,
            "steps": find_count(lines, r", total steps"),
            "enable_cpu_offload": bool(search_lines(lines, r"Applied CPU Offloading")),
        },
        "parallelism": parallelism,
        # Its recipes use the per-operator policy.
        "activation_checkpoint": {"mode": mode[1] if mode else "none", "selective_ac_option": "op"},
        "compile": {"enable": bool(search_lines(lines, r"Compiling each TransformerBlock"))},
    }
