"""Predict random plans with real CPU kernels, then run them on emulated hosts.

Kernel times come from `simulate calibrate` on this machine. Link constants and the CPU cost of
communication come from two hosts. The plan states that ranks share cores (`cluster.shared_cores`).
Nothing is fitted to step times.

Plans are sampled as target communication and compute times. Rough FLOP rates convert these to
sizes; they do not enter any prediction.
"""

from __future__ import annotations

import os
import tomllib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from math import ceil, sqrt
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.validating.validation import predict_and_run
from rehearsal.calibration.host_resources import count_usable_cores
from rehearsal.calibration.machine.calibrate import calibrate
from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.profiles.profile_file import PROFILES_DIR
from rehearsal.units import Count, Flop, Seconds, parse_quantity
from tools.data_folders import RESULTS_DIR
from tools.studies import comm_cpu_cost, results_file
from tools.studies.random_networks import (
    TOPOLOGIES,
    SampledNetwork,
    sample_network,
    traffic_factor,
)
from tools.studies.sleep_kernel_plans import with_full_mesh
from tools.studies.study_records import (
    PlanTable,
    SampledPlan,
    StudyMeasurement,
    StudyRow,
    count_contended,
    format_study,
    iter_sampled_rows,
)

NAME = "emulated-real-plans"
METRIC_NAMES = ("ledger_equal", "load")
_STRATEGY_CYCLE = (
    *("ring", "pipeline-data", "tree", "pipeline", "halving-doubling"),
    *("ring", "tensor-data", "pipeline-data", "parameter-server", "pipeline"),
)
_STEP_TIME_RANGE = (0.3, 2.5)  # [s]
_WARMUP_STEPS = 2
_LINK = "ethernet-1"

PROFILE_FILE = "emulated-cpu.toml"  # this machine's profile, stored next to the results

_FP32_BYTES = 4
_SEQ_LEN = 64
_VOCAB_SIZE = 500
_RESNET_FLOP = parse_quantity("10.9 GFLOP", "FLOP")  # per 224-pixel image, forward and backward
_MIN_RESNET_PARAMS = parse_quantity("24 MB", "B") / _FP32_BYTES  # resnet18 has twice as many
_MAX_WIDTH = 960  # within the benchmarked sizes
_MAX_DEPTH = 6  # layers per stage
_MAX_MICRO_BATCH_SIZE = {"mlp": 8192, "gpt": 192, "resnet18": 48}  # as benchmarked
_MAX_TOTAL_MBPS = 2_000  # summed over all hosts, while kernels run too
_COMPUTE_COMM_WEIGHTS = ((1, 1), (1, 1), (1, 1), (0.3, 1), (1, 0.3))  # mostly balanced
_ROUGH_FLOP_RATES = {
    name: parse_quantity(f"{gflops} GFLOP/s", "FLOP/s")
    for name, gflops in {"mlp": 250, "gpt": 120, "resnet18": 100}.items()
}


class StepBudget(NamedTuple):
    """The target communication and compute times of a sampled step.

    Fields:
        num_cores: The cores that all hosts share.
        comm_time: The time of all messages, sent back to back [s].
        compute_time: One rank's kernel time while the other ranks also run [s].
    """

    network: SampledNetwork
    num_cores: Count
    comm_time: Seconds
    compute_time: Seconds

    def flop(self, family: str) -> Flop:
        """Return roughly how many FLOP a rank can compute in `compute_time`."""
        core_fraction = min(1.0, self.num_cores / self.network.num_hosts)
        return self.compute_time * core_fraction * _ROUGH_FLOP_RATES[family]


def sample_plan(rng: Random, layout: str, num_cores: Count) -> SampledPlan:
    """Sample a random, possibly invalid, plan that uses the given parallelism strategy."""
    topology = rng.choice(TOPOLOGIES)
    num_hosts = rng.choice((4, 5, 6, 8, 9, 12))
    if layout in {"pipeline", "pipeline-data", "tensor-data"}:
        num_hosts = rng.choice((4, 6, 8) if layout == "pipeline" else (4, 6, 8, 12))
    network = sample_network(rng, topology, num_hosts, _MAX_TOTAL_MBPS)
    step_time = rng.uniform(0.3, 0.9)
    compute_time, comm_time = (step_time * weight for weight in rng.choice(_COMPUTE_COMM_WEIGHTS))
    plan = _SAMPLER_BY_STRATEGY[layout](
        rng, StepBudget(network, num_cores, comm_time, compute_time)
    )
    plan["training"] = {"precision": "fp32", "optimizer": "momentum"}
    plan["cluster"] = {
        "device": PROFILE_FILE,
        "profile": PROFILE_FILE,
        "shared_cores": num_cores,
        "nodes": network.num_hosts,
        "network": network.config,
    }
    family = _model_family(plan["model"])
    return SampledPlan(f"{layout} of {family} on {topology} of {num_hosts}", layout, plan)


def _sample_data_parallel(rng: Random, budget: StepBudget, algorithm: str) -> PlanTable:
    """Sample data parallelism with bucketed gradients, with or without overlap."""
    num_hosts = int(budget.network.num_hosts)
    num_bytes = budget.network.bytes_in_time(budget.comm_time) / traffic_factor(
        algorithm, num_hosts
    )
    model, flop_per_sample = _sample_model(rng, num_bytes / _FP32_BYTES, num_stages=1)
    micro_batch_size = round(budget.flop(_model_family(model)) / flop_per_sample)
    micro_batch_size = min(max(1, micro_batch_size), _MAX_MICRO_BATCH_SIZE[_model_family(model)])
    return {
        "model": model,
        "batch": {"global": micro_batch_size * num_hosts, "micro": micro_batch_size},
        "synchronization": {
            "algorithm": algorithm,
            "overlap": rng.random() < 0.5,
            "bucket": f"{round(num_bytes) // rng.randrange(1, 4)} B",
            "ring_order": rng.choice(("auto", "rank")),
        },
    }


def _sample_pipeline(rng: Random, budget: StepBudget, *, has_replicas: bool) -> PlanTable:
    """Sample one pipeline over all hosts, or several data-parallel pipelines."""
    num_hosts = int(budget.network.num_hosts)
    stage_counts = [p for p in (2, 3, 4) if num_hosts % p == 0 and num_hosts // p > 1]
    num_stages = rng.choice(stage_counts) if has_replicas else num_hosts
    dp_size = num_hosts // num_stages
    num_microbatches = rng.randrange(2, 7)
    pipeline_fraction = 0.5 if has_replicas else 1.0  # of the communication time
    num_serial_sends = 2 * (num_microbatches + num_stages - 2)
    message_bytes = budget.network.bytes_in_time(
        pipeline_fraction * budget.comm_time / num_serial_sends
    )
    if has_replicas:
        num_bytes = budget.network.bytes_in_time(budget.comm_time / 2) * num_stages / 2
        model, _ = _sample_model(rng, num_bytes / _FP32_BYTES, num_stages)
    else:
        # At width w, S bytes carry S / 4w samples, each of 6 w² FLOP per layer.
        width = _FP32_BYTES * budget.flop("mlp") / (6 * message_bytes * num_microbatches)
        model, _ = _sample_model(rng, num_stages * width * _MAX_WIDTH, num_stages)
    micro_batch_size = max(1, round(message_bytes / (_FP32_BYTES * _activation_elements(model))))
    schedule = rng.choice(("1f1b", "gpipe", "zb-h1"))
    return {
        "model": model,
        "batch": {
            "global": micro_batch_size * num_microbatches * dp_size,
            "micro": micro_batch_size,
        },
        "parallelism": {"pipeline": num_stages, "schedule": schedule},
        "synchronization": {
            "algorithm": rng.choice(("ring", "halving-doubling", "tree")),
            "overlap": schedule != "zb-h1" and rng.random() < 0.5,
            "bucket": "1 GB",
            "ring_order": "rank",
        },
    }


def _sample_tensor_data(rng: Random, budget: StepBudget) -> PlanTable:
    """Sample TP size 2 combined with data parallelism."""
    dp_size = int(budget.network.num_hosts) // 2
    num_bytes = budget.network.bytes_in_time(budget.comm_time / 2)
    model, flop_per_sample = _sample_model(rng, 2 * num_bytes / _FP32_BYTES, 2)
    num_all_reduces = 4 * model["layers"] if "layers" in model else len(model["widths"]) - 1
    comm_limit = num_bytes / (_FP32_BYTES * _activation_elements(model) * num_all_reduces)
    compute_limit = 2 * budget.flop(_model_family(model)) / flop_per_sample
    micro_batch_size = max(1, round(min(comm_limit, compute_limit)))
    return {
        "model": model,
        "batch": {"global": micro_batch_size * dp_size, "micro": micro_batch_size},
        "parallelism": {"tensor": 2},
        "synchronization": {
            "algorithm": rng.choice(("ring", "halving-doubling", "parameter-server")),
            "overlap": rng.random() < 0.5,
            "bucket": f"{max(1, round(num_bytes) // 3)} B",
            "ring_order": "rank",
        },
    }


def _activation_elements(model: PlanTable) -> Count:
    """Return the activation elements per sample between two layers."""
    is_mlp = "widths" in model
    return float(model["widths"][0] if is_mlp else _SEQ_LEN * model["hidden"])


def _sample_model(rng: Random, num_params: Count, num_stages: int) -> tuple[PlanTable, Flop]:
    """Sample a model of about `num_params` parameters, with its FLOP per sample."""
    families = ["mlp", "gpt"]
    if num_stages == 1 and num_params > _MIN_RESNET_PARAMS:
        families.append("resnet18")
    family = rng.choice(families)
    if family == "resnet18":
        image = rng.choice((32, 48, 64))
        return {"name": family, "image": image}, _RESNET_FLOP * (image / 224) ** 2
    if family == "mlp":
        # Depths are per stage. The width then gives the parameters, as a multiple of 16.
        min_depth = max(1, round(rng.uniform(3, 6) / num_stages))
        depth_at_max_width = ceil(num_params / num_stages / _MAX_WIDTH**2)
        num_layers = num_stages * min(max(min_depth, depth_at_max_width), _MAX_DEPTH)
        width = 16 * round(sqrt(num_params / num_layers) / 16)
        width = min(max(128, width), _MAX_WIDTH)
        return {"family": family, "widths": [width] * (num_layers + 1)}, 6 * num_layers * width**2

    # A GPT block has 12·hidden² parameters, and each costs 6 FLOP per token in training.
    hidden_size = 64 * rng.randrange(2, 6)
    num_layers = max(1, round(num_params / (12 * hidden_size**2) / num_stages))
    num_layers = num_stages * min(num_layers, _MAX_DEPTH)
    model = {
        "family": family,
        "layers": num_layers,
        "hidden": hidden_size,
        "heads": hidden_size // 32,
        "sequence_length": _SEQ_LEN,
        "vocabulary": _VOCAB_SIZE,
    }
    return model, 6 * _SEQ_LEN * (12 * num_layers * hidden_size**2 + _VOCAB_SIZE * hidden_size)


def _model_family(model: PlanTable) -> str:
    return str(model.get("family") or model["name"])


_SAMPLER_BY_STRATEGY: dict[str, Callable[[Random, StepBudget], Any]] = {
    "ring": partial(_sample_data_parallel, algorithm="ring"),
    "tree": partial(_sample_data_parallel, algorithm="tree"),
    "halving-doubling": partial(_sample_data_parallel, algorithm="halving-doubling"),
    "parameter-server": partial(_sample_data_parallel, algorithm="parameter-server"),
    "pipeline": partial(_sample_pipeline, has_replicas=False),
    "pipeline-data": partial(_sample_pipeline, has_replicas=True),
    "tensor-data": _sample_tensor_data,
}


def write_profile(folder: Path = RESULTS_DIR, grid: str = "studied") -> None:
    """Benchmark kernels on all cores at once, and add the two-host link constants."""
    path = folder / PROFILE_FILE
    calibrate(path, grid=grid, with_links=False, processes=count_usable_cores())
    links_text = (PROFILES_DIR / "gloo-emulated.toml").read_text("utf-8")
    link_constants = tomllib.loads(links_text)["links"][_LINK] | comm_cpu_cost.load_cpu_cost()
    lines = ["", f"[links.{_LINK}]", *results_file.format_keys(link_constants)]
    write_text(path, path.read_text("utf-8") + "\n".join(lines) + "\n")


def sample_predicted_rows(
    seed: int, num_plans: Count, folder: Path = RESULTS_DIR
) -> list[StudyRow]:
    """Sample `num_plans` plans and predict them with the calibration profile in `folder`."""
    rows = iter_sampled_rows(
        seed,
        partial(sample_plan, num_cores=count_usable_cores()),
        _STRATEGY_CYCLE,
        partial(predict_row, folder=folder),
        _STEP_TIME_RANGE,
    )
    return list(islice(rows, int(num_plans)))


def predict_row(sampled_plan: SampledPlan, folder: Path = RESULTS_DIR) -> StudyRow:
    """Predict a sampled plan."""
    plan = build_plan(sampled_plan.tables, folder)
    result = simulate(plan)
    dedicated_cores_plan = plan.replace({"cluster.shared_cores": plan.world_size})
    uncontended_plan = build_plan(with_full_mesh(sampled_plan.tables), folder)
    return StudyRow(
        sampled_plan=sampled_plan,
        predicted_time=result.step_time_s,
        extra_predictions={
            "compute_s": result.breakdown.compute_s,
            "unshared_s": simulate(uncontended_plan).step_time_s,
            "own_cores_s": simulate(dedicated_cores_plan).step_time_s,
        },
    )


def build_plan(tables: PlanTable, folder: Path = RESULTS_DIR) -> Plan:
    """Build a plan as torch executes it, with the calibration profile in `folder`."""
    path = str((folder / PROFILE_FILE).absolute())
    cluster = {**tables["cluster"], "device": path, "profile": path}
    return apply_backend_overrides(Plan.from_mapping({**tables, "cluster": cluster}))


def measure_row(row: StudyRow, repeats: Count, folder: Path = RESULTS_DIR) -> StudyRow:
    """Run a plan for `repeats` timed steps and return its measured row."""
    load = os.getloadavg()[0]
    options = ExecutionOptions(
        network="emulated", steps=int(repeats), warm_up=_WARMUP_STEPS, is_profiled=False
    )
    comparison = predict_and_run(
        row.sampled_plan.name, build_plan(row.sampled_plan.tables, folder), options
    )
    metric_values = (comparison.is_comm_as_predicted, round(load, 2))
    metrics = dict(zip(METRIC_NAMES, metric_values, strict=True))
    return replace(row, measurement=StudyMeasurement(comparison.measured.step_times, metrics))


def is_as_predicted(row: StudyRow) -> bool:
    """Return whether a run sent the predicted messages."""
    assert row.measurement is not None, "the plan must have run"
    return bool(row.measurement.metrics["ledger_equal"])


def format_report(rows: Sequence[StudyRow], seed: int, folder: Path = RESULTS_DIR) -> list[str]:
    """Format the results file. Rows that have not run have no measured time."""
    environment = tomllib.loads((folder / PROFILE_FILE).read_text("utf-8"))["conditions"]
    summary = {
        "profile": PROFILE_FILE,
        "profile_date": environment["date"],
        "processor": environment["processor"],
        "contended": count_contended(rows)["contended"],
    }
    title = "Random plans with real kernels on emulated networks: predicted, then run."
    return format_study(title, "real", seed, summary, rows)
