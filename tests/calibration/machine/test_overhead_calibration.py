"""Calibration recovers host overheads, and times kernels as real runs execute them."""

from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.machine import host_overheads  # noqa: E402
from rehearsal.calibration.machine.benchmark_grids import QUICK_GRID  # noqa: E402
from rehearsal.calibration.machine.kernel_sweep import model_from_config  # noqa: E402
from rehearsal.calibration.machine.operator_replay import record_operators  # noqa: E402
from rehearsal.calibration.machine.operator_timing import iter_operator_calls  # noqa: E402
from rehearsal.models.kernel_work import ShardSpec  # noqa: E402
from rehearsal.models.operators import Linear  # noqa: E402
from rehearsal.simulator.profiles.profile_schema import CONSTANT_UNITS  # noqa: E402

PROFILE_HEADER = """
basis = "a test"
blocking = true
[device]
name = "core"
title = "core"
memory = "8 GB"
memory_bandwidth = "10 GB/s"
num_units = 1
architecture = "x86"
fabric = "loopback"
peak = { fp32 = "50 GFLOP/s" }
source = { name = "measured", locator = "a test", how = "measured" }
[constants]
"""
BASE_CONSTANTS = {
    **{f"{kind}_efficiency": 1 for kind in ("matrix", "attention", "memory")},
    **{f"{kind}_efficiency": 1 for kind in ("scores", "loss")},
    **{f"host_{kind}": 0 for kind in ("forward", "backward", "message", "pass", "step")},
    "kernel_time": 1e-6,
    "device_overhead": 0,
}
HOST_OVERHEADS = {
    "host_forward": 2e-5,
    "host_backward": 2e-5,
    "host_message": 3e-4,
    "host_collective": 1.5e-3,
    "host_sharded": 7e-4,
}


def make_profile_text(constants):
    lines = (
        f'{key} = "{value} {CONSTANT_UNITS[key].strip("1")}"'
        for key, value in (BASE_CONSTANTS | constants).items()
    )
    return PROFILE_HEADER + "\n".join(lines)


def test_fit_recovers_known_host_overheads_from_the_step_times_that_they_produce():
    fixed_constants = {"crowding": 1.2, "overlap_slowdown": 2.0}
    profile_text = make_profile_text(fixed_constants | HOST_OVERHEADS)
    step_times = [
        host_overheads.predict_probe_time(probe, profile_text) for probe in host_overheads.PROBES
    ]
    fitted_constants = host_overheads.fit_host_times(step_times, fixed_constants, make_profile_text)
    assert fitted_constants == pytest.approx(fixed_constants | HOST_OVERHEADS, rel=0.02)


def test_launch_time_is_measured_in_this_process_if_no_ranks_can_be_started():
    fitted = host_overheads.measure_overheads(make_profile_text, "cpu", "fp32", num_ranks=1)
    assert fitted.keys() == {"host_forward", "host_backward"}


def test_cpu_contention_slows_only_multi_rank_runs():
    single_rank_slowdown, _, tp_slowdown, _ = (
        host_overheads.predict_probe_time(probe, make_profile_text({"crowding": 1.5}))
        / host_overheads.predict_probe_time(probe, make_profile_text({}))
        for probe in host_overheads.PROBES
    )
    assert single_rank_slowdown == 1
    assert 1.05 < tp_slowdown <= 1.5


def test_calibration_times_kernels_at_the_sizes_that_predictions_look_up(tmp_path):
    llama_section = next(
        model_section
        for model_section, _ in QUICK_GRID.models
        if model_section.get("family") == "llama"
    )
    path = Path(tmp_path, "core.toml")
    path.write_text(make_profile_text({}))
    model = host_overheads.build_probe_plan(path, {}).build_model()  # has the same dimensions
    shard = ShardSpec(1, dtype_bytes=4.0)
    required_kernels = {
        (kernel.function, kernel.bytes_accessed)
        for operator in model.layers[1].operators
        if not isinstance(operator, Linear)
        for kernel in operator.forward(shard)
    }
    operator_replays = record_operators(
        model_from_config(llama_section), 1, dtype=torch.float32, device="cpu"
    )
    jobs = [job for replay in operator_replays for job in iter_operator_calls(replay, 4.0)]
    assert required_kernels <= {
        (kernel.function, kernel.bytes_accessed) for job in jobs for kernel in job.kernels
    }
    gemm_jobs = [job for job in jobs if job.kernels[0].function.startswith("product")]
    assert {len(job.kernels) for job in gemm_jobs} == {1}


def test_calibration_times_linear_bias_and_dropout_add_kernels_under_their_own_names():
    def kernel_functions(section):
        model = model_from_config(section)
        operator_replays = record_operators(model, 1, dtype=torch.float32, device="cpu")
        return {
            (type(replay.operator), job.kernels[0].function)
            for replay in operator_replays
            for job in iter_operator_calls(replay, 4.0)
        }

    alexnet = kernel_functions({"name": "alexnet", "image": 64, "thinning": 32})
    assert {operator_type for operator_type, name in alexnet if name == "bias weight"} == {Linear}
    gpt = kernel_functions(
        next(
            model_section
            for model_section, _ in QUICK_GRID.models
            if model_section.get("family") == "gpt"
        )
    )
    assert "dropout addition forward" in {name for _, name in gpt}
