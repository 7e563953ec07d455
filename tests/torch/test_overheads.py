"""Calibration recovers host times, and times kernels as runs execute them."""

from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

from rehearsal.calibration.machine import overheads  # noqa: E402
from rehearsal.calibration.machine.operator_timing import passes  # noqa: E402
from rehearsal.calibration.machine.replay import replays  # noqa: E402
from rehearsal.calibration.machine.shapes import QUICK  # noqa: E402
from rehearsal.calibration.machine.sweep import layer_table  # noqa: E402
from rehearsal.models.operators import Linear  # noqa: E402
from rehearsal.models.work import Share  # noqa: E402
from rehearsal.topologies.profile_keys import UNITS  # noqa: E402

PROFILE = """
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
CONSTANTS = {
    **{f"{kind}_efficiency": 1 for kind in ("matrix", "attention", "memory")},
    **{f"{kind}_efficiency": 1 for kind in ("scores", "loss")},
    **{f"host_{kind}": 0 for kind in ("forward", "backward", "message", "pass", "step")},
    "kernel_time": 1e-6,
    "device_overhead": 0,
}
HOSTS = {
    "host_forward": 2e-5,
    "host_backward": 2e-5,
    "host_message": 3e-4,
    "host_collective": 1.5e-3,
    "host_sharded": 7e-4,
}


def text_with(constants):
    lines = (
        f'{key} = "{value} {UNITS[key].strip("1")}"'
        for key, value in (CONSTANTS | constants).items()
    )
    return PROFILE + "\n".join(lines)


def test_host_times_are_recovered_from_the_steps_that_they_cause():
    known = {"crowding": 1.2, "overlap_slowdown": 2.0}
    text = text_with(known | HOSTS)
    times = [overheads.predicted(probe, text) for probe in overheads.PROBES]
    found = overheads.host_times(times, known, text_with)
    assert found == pytest.approx(known | HOSTS, rel=0.02)


def test_crowding_slows_only_ranks_with_a_neighbour():
    alone, _, tensor, _ = (
        overheads.predicted(probe, text_with({"crowding": 1.5}))
        / overheads.predicted(probe, text_with({}))
        for probe in overheads.PROBES
    )
    assert alone == 1
    assert 1.05 < tensor <= 1.5


def test_kernels_are_timed_under_the_sizes_that_a_run_looks_up(tmp_path):
    section = next(each for each, _ in QUICK.networks if each.get("family") == "llama")
    path = Path(tmp_path, "core.toml")
    path.write_text(text_with({}))
    run = overheads.probe_plan(path, {}).build_model()  # has the same dimensions
    share = Share(1, element=4.0)
    wanted = {
        (work.function, work.size)
        for operator in run.layers[1].operators
        if not isinstance(operator, Linear)
        for work in operator.forward(share)
    }
    recorded = replays(layer_table(section), 1, dtype=torch.float32, device="cpu")
    jobs = [job for replay in recorded for job in passes(replay, 4.0)]
    assert wanted <= {(work.function, work.size) for job in jobs for work in job.works}
    products = [job for job in jobs if job.works[0].function.startswith("product")]
    assert {len(job.works) for job in products} == {1}


def test_unlike_kernels_do_not_share_a_curve():
    def functions(section):
        model = layer_table(section)
        recorded = replays(model, 1, dtype=torch.float32, device="cpu")
        return {
            (type(replay.operator), job.works[0].function)
            for replay in recorded
            for job in passes(replay, 4.0)
        }

    alexnet = functions({"name": "alexnet", "image": 64, "thinning": 32})
    assert {kind for kind, name in alexnet if name == "bias weight"} == {Linear}
    gpt = functions(next(s for s, _ in QUICK.networks if s.get("family") == "gpt"))
    assert "dropout addition forward" in {name for _, name in gpt}
