"""Check the trace reader and calibration on public GPU training traces.

    python -m benchmarks.public_jobs.real_traces FOLDER

FOLDER holds these PyTorch profiler traces, which are not part of the repository:

* `gpt-8xh100-all-ranks/`: KellerJordan/modded-nanogpt @b72cabd2, records/track_1_short/
  2025-12-11_NorMuonOptimsAndFixes. The unprofiled times are from 2025-11-29_BatchSizeSchedule.
* `gpt-8xh100-rank0`: the same @80d68aff, 2025-10-31_AdamSyncGradientHook.
* `resnet50-v100`, `resnet50-2xa100-host-bound`, `recsys-16xa100-missing-kernels`:
  facebookresearch/HolisticTraceAnalysis @f4d0062, tests/data/ns_resolution_trace,
  nccl_parser_config and negative_queue_length_values_check.
* `resnet50-v100-loader-stalls`: pytorch/kineto @be239c04, tb_plugin/samples/resnet50_num_workers_4.
* `dlrm-8xv100-all-ranks/`: facebookresearch/param @1e115ff, et_replay/tests/inputs.
* `resnet18-mi300x-no-step-marks`: AMD-AGI/TraceLens @86d615a3, tests/traces/mi300.

The expected figures were computed by a separate script. Two of its classes differ:
its ResNet `elementwise` lacks DDP's gradient scaling (0.5 ms), and it counts an Inductor kernel
with `flash_attn_backward` in its name (0.5 ms) as the GPT's attention instead of `elementwise`.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from benchmarks import build_parser
from rehearsal import Plan, calibrate, simulate
from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.analyses.traces.traced_step import TracedStep

EXPECTED_MS: dict[str, dict[str, float]] = {
    "gpt-8xh100-all-ranks": {
        "step": 42.2,
        "compute": 29.4,
        "transfer": 3.2,
        "rank 0 communication": 10.8,
        "rank 1 communication": 4.5,
    },
    "gpt-8xh100-rank0.json.gz": {
        "step": 60.4,
        "compute": 56.0,
        "communication": 4.5,
        "gemm": 26.6,
        "attention forward": 1.0,
        "attention backward": 4.6,
        "loss": 5.7,
        "elementwise": 16.4,
        "optimizer": 2.7,
    },
    "resnet50-v100.json.gz": {
        "step": 96.15,
        "compute": 93.6,
        "convolution forward": 18.0,
        "convolution backward": 42.3,
        "batch_norm": 17.2,
        "elementwise": 13.0,
        "pooling": 1.5,
    },
    "resnet50-2xa100-host-bound.json.gz": {
        "step": 222.4,
        "compute": 38.6,
        "communication": 15.6,
        "idle": 170.0,
        "convolution forward": 5.7,
        "convolution backward": 13.2,
        "batch_norm": 10.5,
        "elementwise": 7.3,
    },
    "recsys-16xa100-missing-kernels.json.gz": {"step": 216.0},
    "resnet50-v100-loader-stalls.json.gz": {
        "step": 134.0,
        "compute": 99.1,
        "copies": 3.3,
        "idle": 32.6,
    },
    "dlrm-8xv100-all-ranks": {
        "transfer": 0.22,
        "rank 7 communication": 1.8,
        "rank 1 communication": 11.3,
    },
    "resnet18-mi300x-no-step-marks.json.gz": {
        "step": 678.0,
        "compute": 71.8,
        "idle": 606.0,
        "batch_norm": 31.1,
    },
}
RESNET = {
    "model": {"name": "resnet50"},
    "batch": {"global": 32, "micro": 32},
    "training": {"precision": "fp32", "optimizer": "momentum"},
    "cluster": {"device": "v100-sxm2-32gb", "gpus_per_node": 1},
}
GPT = {  # without the job's FP8 output layer, sliding windows and extra embeddings
    "model": {
        "family": "gpt",
        "layers": 11,
        "hidden": 768,
        "heads": 6,
        "vocabulary": 50304,
        "tied_embeddings": False,
        "sequence_length": 1024,
        "dropout": False,
        "kernels": "compiled",
        "attention": "flash",
    },
    "batch": {"global": 128, "micro": 16},
    "parallelism": {"zero": 1},
    "training": {"precision": "bf16", "optimizer": "muon", "attention_kernel": "flash-3"},
    "cluster": {"device": "h100-sxm5-80gb", "gpus_per_node": 8},
}
CALIBRATIONS = (
    (RESNET, "resnet50-v100-loader-stalls.json.gz", {1: 96.15}),
    (GPT, "gpt-8xh100-all-ranks", {1: 33.6, 2: 60.1, 3: 88.0}),
)
"""A plan, its trace, and the step time [ms] of other runs by their multiple of its batch."""


def iter_figures(step: TracedStep) -> Iterator[tuple[str, float | None]]:
    """Yield the name and seconds of each figure of a traced step."""
    yield from {"step": step.step_time_s, "compute": step.compute_s, "idle": step.idle_s}.items()
    yield "copies", step.copies_s
    yield "communication", sum(step.under_way_s.values())
    yield "transfer", sum((step.transfer_s or {}).values())
    yield from step.kernel_classes_s.items()
    for name, time in step.backward_classes_s.items():
        yield f"{name} backward", time
        yield f"{name} forward", step.kernel_classes_s[name] - time
    for rank in step.ranks:
        yield f"rank {rank.rank} communication", rank.communication_s


def print_readings(folder: Path) -> None:
    """Print each expected figure next to the one that is read."""
    for name, expected_figures in EXPECTED_MS.items():
        figures = dict(iter_figures(read_trace(folder / name)))
        print(name)
        for figure, expected in expected_figures.items():
            value = 1e3 * (figures.get(figure) or 0.0)
            print(f"  {figure:22} {expected:7.2f} {value:7.2f} ms {value / expected - 1:+7.1%}")


def print_calibration(plan: Plan, trace: Path, truth_by_factor: Mapping[int, float]) -> None:
    """Print the errors on other runs before and after calibrating on a trace."""
    print(f"calibrated on {trace.name}")
    with tempfile.TemporaryDirectory() as folder:
        profile = Path(folder) / "site.toml"
        calibrate([(plan, trace)]).save(profile)
        for factor, truth in truth_by_factor.items():
            batch = {"batch.global": factor * plan.batch.global_}
            other = plan.replace(batch | {"batch.micro": factor * plan.batch.micro})
            before = simulate(other)
            after = simulate(other.replace({"cluster.profile": str(profile)}))
            low, high = (1e3 * time for time in after.interval_s)
            print(
                f"  {factor} x batch, {truth} ms: {1e3 * before.step_time_s / truth - 1:+.1%}"
                f" before, {1e3 * after.step_time_s / truth - 1:+.1%} after"
                f" ({low:.1f} to {high:.1f} ms)"
            )


def main() -> None:
    """Print the reader's figures and the errors after calibration."""
    parser = build_parser(__doc__)
    parser.add_argument("folder", metavar="FOLDER", type=Path)
    folder = parser.parse_args().folder
    print_readings(folder)
    for mapping, name, truth_by_factor in CALIBRATIONS:
        print_calibration(Plan.from_mapping(mapping), folder / name, truth_by_factor)


if __name__ == "__main__":
    main()
