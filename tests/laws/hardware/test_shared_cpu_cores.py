"""Emulated devices that share a few CPU cores: worked examples and invariants."""

from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.engines.shared_network import NetworkTenant, simulate_on_shared_network
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import KernelSequence, Op, SimulatedRank, Workload
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.op_timing import kernel_timing, message_timing
from tests.samples.small_plans import random_plans

RTOL = 1e-9  # sums in another order
durations = st.floats(0.01, 10.0)


class CpuCostlyMessage(NamedTuple):
    """A test message of 8 B on a 1 B/s link that also takes CPU time per byte."""

    cpu_time_per_byte: float

    def bind(self, network):
        def send(on_arrival, op_index):
            done = network.start([0], [8.0], cpu_per_byte=self.cpu_time_per_byte)
            done.callbacks.append(lambda _: on_arrival(op_index))

        return send


def run_kernels_with_message(cpu_time_per_byte, cores=2):
    """Run two kernels of 1 s while a third rank sends a message of 8 s."""
    op_specs = [*one_kernel_per_rank(1.0, 1.0), (2, "data", message_timing(8.0, 0.0), ())]
    graphs = []
    run_ops(op_specs, cores, engine=lambda graph: graphs.append(graph) or graph)
    return simulate_on_shared_network(
        NetworkTenant(graphs[0], {2: CpuCostlyMessage(cpu_time_per_byte)}), np.ones(1)
    )


def run_ops(op_specs, cores, slowdown=0.0, engine=simulate_events):
    """Return the times of ops given as `(rank, stream, timing, deps)`."""
    sequences = [KernelSequence(str(i), "message", ()) for i in range(len(op_specs))]
    timings = {sequence: op_spec[2] for sequence, op_spec in zip(sequences, op_specs, strict=True)}
    ops = tuple(
        Op(str(i), (rank,), stream, sequence, deps, False)
        for i, (sequence, (rank, stream, _, deps)) in enumerate(
            zip(sequences, op_specs, strict=True)
        )
    )
    sim_ranks = tuple(SimulatedRank(0, rank, 0, 1) for rank in range(8))
    return engine(build_op_graph(Workload(sim_ranks, ops), timings, slowdown, cores))


def one_kernel_per_rank(*kernel_times):
    return [
        (rank, "compute", kernel_timing(duration, 0.0), ())
        for rank, duration in enumerate(kernel_times)
    ]


def test_three_equal_kernels_on_two_cores_take_1_5_times_as_long():
    op_times = run_ops(one_kernel_per_rank(2.0, 2.0, 2.0), cores=2)
    assert op_times.end == [3.0] * 3
    assert dict(op_times.contention_delay) == {0: 1.0, 1: 1.0, 2: 1.0}
    assert dict(op_times.overlap_delay) == {0: 0.0, 1: 0.0, 2: 0.0}


def test_finished_kernel_frees_its_core():
    # On one core both have done 1 s at time 2; then the second runs alone.
    assert run_ops(one_kernel_per_rank(1.0, 3.0), cores=1).end == [2.0, 4.0]


def test_messages_without_cpu_cost_use_no_core():
    op_specs = [*one_kernel_per_rank(1.0), (1, "data", message_timing(1.0, 0.0), ())]
    assert run_ops(op_specs, cores=1).end == [1.0, 1.0]


def test_cpu_time_of_messages_slows_kernels_unless_a_core_is_spare():
    # Half a core for 8 s: one and a half are left for two kernels of 1 s.
    op_times = run_kernels_with_message(0.5)
    assert op_times.end == [pytest.approx(4 / 3), pytest.approx(4 / 3), 8.0]
    assert op_times.contention_delay[0] == pytest.approx(1 / 3)
    # The message wants three cores. Kernels keep one, and it is not slowed.
    assert run_kernels_with_message(3.0).end == [2.0, 2.0, 8.0]
    # With a spare core, nothing is slowed.
    assert run_kernels_with_message(0.5, cores=3).end == [1.0, 1.0, 8.0]


@given(less=st.floats(0.0, 2.0), more=st.floats(0.0, 2.0))
@settings(derandomize=True, deadline=None, max_examples=30)
def test_higher_message_cpu_cost_never_makes_an_op_end_earlier(less, more):
    fast, slow = (run_kernels_with_message(cpu_cost).end for cpu_cost in sorted((less, more)))
    assert all(a <= b * (1 + RTOL) for a, b in zip(fast, slow, strict=True))


def with_message_cpu_cost(profile, link, rate, time):
    """Return a calibration profile in which sending on `link` takes CPU time."""
    fit = replace(profile.links[link], core_rate=rate, core_message=time)
    return replace(profile, links={**profile.links, link: fit})


ON_A_RING = {
    "model": {"family": "mlp", "widths": [256] * 5},
    "batch": {"global": 64, "micro": 8},
    "parallelism": {"pipeline": 2, "schedule": "1f1b"},
    "synchronization": {"algorithm": "ring", "overlap": True, "bucket": "200 kB"},
    "training": {"precision": "fp32", "optimizer": "sgd", "framework": "torch"},
    "cluster": {
        "device": "gtx-580",
        "profile": "gloo-emulated",
        "shared_cores": 2,
        "nodes": 8,
        "network": {
            "topology": "ring",
            "placement": "rank",  # side by side, no stage computes while messages are in flight
            "link": "ethernet-1",
            "bandwidth": "500 Mbit/s",
            "multipath": "one",
        },
    },
}


def test_zero_message_cpu_cost_gives_the_default_step_time():
    plan = Plan.from_mapping(ON_A_RING)
    profile = load_profile("gloo-emulated")
    free = with_message_cpu_cost(profile, "ethernet-1", float("inf"), 0.0)
    step_times = [simulate(plan, profile=variant).step_time_s for variant in (profile, free)]
    assert step_times[0] == step_times[1]


def test_message_cpu_cost_counts_as_compute_only_in_the_event_engine():
    plan = Plan.from_mapping(ON_A_RING)
    profile = load_profile("gloo-emulated")
    expensive = with_message_cpu_cost(profile, "ethernet-1", 1e7, 1e-3)
    before, after = (simulate(plan, profile=variant) for variant in (profile, expensive))
    assert after.breakdown.compute_s > before.breakdown.compute_s
    assert after.breakdown.total == pytest.approx(after.step_time_s, rel=RTOL)
    analytical_times = [
        simulate(plan, profile=variant, engine="analytical").step_time_s
        for variant in (profile, expensive)
    ]
    assert analytical_times[0] == analytical_times[1]


def test_core_sharing_and_overlap_slowdown_are_attributed_separately():
    # Rank 0 overlaps a message (κ = 1) and shares the core, so it runs at 1/4. When rank 1 ends at
    # time 2, rank 0 has done 0.5 s and continues at 1/2.
    op_specs = [*one_kernel_per_rank(1.0, 1.0), (0, "data", message_timing(9.0, 0.0), ())]
    op_times = run_ops(op_specs, cores=1, slowdown=1.0)
    assert op_times.end == [3.0, 2.0, 9.0]
    assert (op_times.contention_delay[0], op_times.overlap_delay[0]) == (1.0, 1.0)


@given(busy=st.lists(durations, min_size=1, max_size=8), cores=st.integers(1, 8))
@settings(derandomize=True, deadline=None, max_examples=30)
def test_kernels_on_shared_cores_progress_at_equal_rates(busy, cores):
    """With n kernels left on C cores, each runs at the rate min(1, C / n)."""
    ends, now, work_done = [], 0.0, 0.0
    for index, work in enumerate(sorted(busy)):
        now += (work - work_done) * max(1.0, (len(busy) - index) / cores)
        work_done = work
        ends.append(now)
    op_times = run_ops(one_kernel_per_rank(*busy), cores)
    assert pytest.approx(ends, rel=RTOL) == sorted(op_times.end)
    assert max(op_times.end) >= max(sum(busy) / cores, *busy) * (1 - RTOL)


@given(small=random_plans())
@settings(derandomize=True, deadline=None, max_examples=10)
def test_one_cpu_core_per_device_keeps_the_step_time(small):
    job = build_job(freeze_plan(small), is_folded=False)
    enough_cores = build_job(freeze_plan(small.replace({"cluster.shared_cores": small.world_size})))
    step_times = [simulate_timeline(variant, "event").step_time for variant in (job, enough_cores)]
    assert step_times[1] == pytest.approx(step_times[0], rel=RTOL)


@given(small=random_plans())
@settings(derandomize=True, deadline=None, max_examples=10)
def test_sharing_one_cpu_core_never_shortens_the_step(small):
    """One core runs the work of all devices; the analytical engine ignores that."""
    one_core = small.replace({"cluster.shared_cores": 1})
    crowded, dedicated = simulate(one_core), simulate(small)
    assert crowded.step_time_s >= dedicated.step_time_s * (1 - RTOL)
    total_compute = dedicated.breakdown.compute_s * small.world_size
    assert crowded.step_time_s >= total_compute * (1 - RTOL)
    step_breakdown = crowded.breakdown
    assert step_breakdown.total == pytest.approx(crowded.step_time_s, rel=RTOL)
    analytical_time = simulate(one_core, engine="analytical").step_time_s
    unfolded = simulate_timeline(
        build_job(freeze_plan(small), is_folded=False), "analytical"
    ).step_time
    assert analytical_time == pytest.approx(unfolded, rel=RTOL)


def test_analytical_engine_ignores_cpu_core_contention():
    assert run_ops(one_kernel_per_rank(2.0, 2.0), cores=1, engine=compute_longest_path).end == [
        2.0,
        2.0,
    ]
