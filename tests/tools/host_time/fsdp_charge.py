"""The host time that a prediction charges for FSDP's calls in a captured model."""

import json
from dataclasses import replace
from pathlib import Path

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from tools.host_time.configurations import PLAIN
from tools.host_time.fit import predict_python_times

MEASUREMENTS_FILE = Path(__file__).with_name("fsdp_host_times.json")
SHARDINGS = {
    "fsdp1": {"zero": 3, "fsdp_version": 1},
    "fsdp1-no-reshard": {"zero": 3, "fsdp_version": 1, "reshard": False},
    "fsdp2": {"zero": 3},
}
WRAPPINGS = ("layer", "model")


def to_seconds(times):
    """Return the sum of a measurement's passes on a GPU's host."""
    return sum(times) * predict_python_times(PLAIN, {})[0]


def read_measured_time(model, sharding, gather):
    return to_seconds(json.loads(MEASUREMENTS_FILE.read_text())[f"{model} {sharding} {gather}"])


def charge_fsdp(capture_path, sharding, gather):
    """Return the host time of one micro-batch's passes, less that without FSDP's calls."""
    tables = {
        "model": {"file": str(capture_path)},
        "batch": {"global": 16, "micro": 2},
        "parallelism": SHARDINGS[sharding] | {"gather": gather, "recompute": "none"},
        "training": {"library": "fsdp"},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
    partition = partition_plan(resolve_plan(Plan.from_mapping(tables)))
    (stage,), cost_model = partition.stages, partition.cost_model
    costs = {
        call: cost for call, cost in cost_model.profile.host_calls.items() if "fsdp" not in call[1]
    }
    without_fsdp = replace(cost_model, profile=replace(cost_model.profile, host_calls=costs))
    with_calls, without_calls = (
        sum(
            model.items_timing(sequence.items, sequence.phase).host_time
            for sequence in (stage.sequences["F"], stage.sequences["B"])
        )
        for model in (cost_model, without_fsdp)
    )
    return with_calls - without_calls
