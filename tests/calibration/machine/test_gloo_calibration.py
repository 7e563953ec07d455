"""A CPU profile reproduces each of Gloo's collectives, and its contention on any link."""

import time
import tomllib
from random import Random

import pytest

from tests.paths import ROOT

pytest.importorskip("torch")

from rehearsal import Plan, simulate
from rehearsal.calibration.machine.core_speed import CoreSpeed, ReferenceKernel
from rehearsal.calibration.machine.host_overheads import estimate_contention
from rehearsal.calibration.machine.link_benchmark import (
    CPU_MESSAGE_SIZES,
    CollectiveTiming,
    RankGroup,
)
from rehearsal.calibration.machine.link_fitting import assumed_cluster, fit_link_profile
from rehearsal.calibration.machine.timer import BenchmarkTimer
from rehearsal.calibration.trimmed_mean import trimmed_mean
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.resolve import resolve_plan

PROFILE = ROOT / "plans/profiles/cpu-profile-2026-12-25.toml"
RELATIVE_COSTS = {"send": 0.6, "all-reduce": 1.0, "all-gather": 0.8, "reduce-scatter": 1.4}
SMALL_GPT = {
    "model": {
        "family": "gpt",
        "layers": 4,
        "hidden": 256,
        "heads": 4,
        "sequence_length": 64,
        "vocabulary": 512,
    },
    "batch": {"global": 4, "micro": 2},
    "training": {"precision": "fp32", "framework": "torch"},
}


def write_profile(path, links):
    path.write_text(to_toml(tomllib.loads(PROFILE.read_text()) | {"links": links}))
    return str(path)


def fit_timings(num_nodes, rate):
    timings = [
        CollectiveTiming("gloo", pattern, size, 400e-6 + cost * size / rate, 2, num_nodes)
        for pattern, cost in RELATIVE_COSTS.items()
        for size in CPU_MESSAGE_SIZES
    ]
    cluster = assumed_cluster(None, [RankGroup(range(2), num_nodes)])
    return timings, cluster, fit_link_profile(timings, cluster, (), print)["links"]


@pytest.mark.parametrize(("num_nodes", "rate"), [(1, 1e9), (2, 1e8)], ids=["loopback", "network"])
def test_profile_reproduces_the_time_of_each_collective(tmp_path, num_nodes, rate):
    timings, cluster, links = fit_timings(num_nodes, rate)
    cluster["device"] = write_profile(tmp_path / "machine.toml", links)
    for timing in (timing for timing in timings if timing.pattern != "send"):
        collective = {"pattern": timing.pattern, "size": f"{timing.size} B"}
        plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
        assert predict_collective(plan).time_s == pytest.approx(timing.time, rel=0.02)


def test_fsdp_pays_for_slow_gathers_and_scatters_although_python_takes_longer(tmp_path):
    _, _, links = fit_timings(1, 1e9)
    general = {key: value for key, value in links["loopback"].items() if key not in RELATIVE_COSTS}

    def predict(name, links, zero):
        cluster = {"device": write_profile(tmp_path / name, links), "gpus_per_node": 2}
        sections = SMALL_GPT | {"cluster": cluster, "parallelism": {"zero": zero}}
        return simulate(Plan.from_mapping(sections))

    (ddp, plain_ddp), (fsdp, plain_fsdp) = (
        (predict("each.toml", links, zero), predict("one.toml", {"loopback": general}, zero))
        for zero in (0, 3)
    )
    assert ddp.step_time_s == pytest.approx(plain_ddp.step_time_s)
    # Without its own fit, an all-gather costs half an all-reduce, and a reduce-scatter a whole one.
    extra_cost = {"all-gather": 0.8 - 0.5, "reduce-scatter": 1.4 - 1}
    extra_time = sum(row.bytes * extra_cost.get(row.op, 0) / 1e9 for row in fsdp.ledger)
    extra_time += sum(row.count * 400e-6 / 2 for row in fsdp.ledger if row.op == "all-gather")
    # Without CUDA streams, FSDP waits for each of them.
    assert fsdp.step_time_s - plain_fsdp.step_time_s == pytest.approx(extra_time, rel=0.03)


def test_fsdp_overlaps_nothing_on_a_cpu_even_if_the_link_is_slow():
    def predict(bandwidth):
        network = {"link": "ethernet-1", "bandwidth": bandwidth}
        cluster = {"device": str(PROFILE), "nodes": 2, "gpus_per_node": 1, "network": network}
        sections = SMALL_GPT | {"cluster": cluster, "parallelism": {"zero": 3}}
        return simulate(Plan.from_mapping(sections))

    slow, fast = predict("1 Gbit/s"), predict("2 Gbit/s")
    extra_time = sum(row.alone_s for row in slow.messages[0]) - sum(
        row.alone_s for row in fast.messages[0]
    )
    assert slow.step_time_s - fast.step_time_s == pytest.approx(extra_time, rel=0.01)


def test_kernel_time_does_not_depend_on_the_speed_of_the_core_at_that_moment(monkeypatch):
    clock, slowdown = 0.0, 1.0

    def compute(duration):
        nonlocal clock
        clock += slowdown * duration

    for name in ("thread_time", "monotonic"):
        monkeypatch.setattr(time, name, lambda: clock)
    monkeypatch.setattr(ReferenceKernel, "__call__", lambda _: compute(1e-4))
    timer = BenchmarkTimer(core_speed=CoreSpeed())
    (early,) = timer.measure([lambda: compute(0.03)])
    slowdown = 1.5
    (late,) = timer.measure([lambda: compute(0.03)])
    assert late.device_time == pytest.approx(early.device_time)
    assert 1 < timer.core_speed.mean_slowdown < slowdown


def test_trimmed_mean_follows_the_share_of_each_mode_and_ignores_a_stall():
    assert trimmed_mean([1] * 11 + [3] * 9) == pytest.approx(
        trimmed_mean([1] * 9 + [3] * 11) - 0.25
    )
    assert trimmed_mean([1] * 19 + [100]) == 1


def test_kernels_lose_less_time_to_a_slow_link_than_to_loopback():
    def lost_share(**cluster):
        plan = Plan.from_mapping(SMALL_GPT | {"cluster": {"device": str(PROFILE), **cluster}})
        slowdown = resolve_plan(plan).profile.overlap_slowdown
        return slowdown / (1 + slowdown)

    on_ethernet = lost_share(nodes=2, gpus_per_node=1, network={"link": "ethernet-1"})
    # The profile's loopback carries 1.14 GB/s.
    assert on_ethernet / lost_share(gpus_per_node=2) == pytest.approx(0.125 / 1.14, rel=0.1)


@pytest.mark.parametrize("comm_time", [0.8, 1.3], ids=["shorter", "longer than the step"])
@pytest.mark.parametrize("exposed", [0.0, 0.7])
def test_contention_is_recovered_from_noisy_and_drifting_times(exposed, comm_time):
    rng, overlapped = Random(0), max(1.0, comm_time) + exposed * min(1.0, comm_time)
    rounds = [
        [drift * time * rng.gauss(1, 0.05) for time in (0.9, 1.0, overlapped, comm_time)]
        for drift in (1 + index / 100 for index in range(31))
    ]
    constants = estimate_contention(rounds)
    slowdown = constants["overlap_slowdown"]
    assert slowdown / (1 + slowdown) == pytest.approx(exposed, abs=0.06)
    assert constants["crowding"] == pytest.approx(1 / 0.9, rel=0.03)
