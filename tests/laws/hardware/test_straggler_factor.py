"""The wait for the slowest GPU grows with more GPUs and shrinks with more micro-batches."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.formulas.stragglers import straggler_slowdown
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.profiles.slowdowns import default_parameter_values
from tests.samples.small_plans import make_small_plan
from tests.simulator.reports import explained_report

V100 = "v100-sxm2-16gb"


def compute_time(keys=None, **options):
    """Return the kernel time of a step with a fixed amount of work per replica."""
    plan = make_small_plan(device=V100, hidden=1024, length=512, **options).replace(keys or {})
    return simulate(plan, engine="analytical").breakdown.compute_s


@pytest.mark.parametrize(("data", "microbatches"), [(8, 1), (8, 16), (64, 1)])
def test_kernels_take_as_long_as_on_the_slowest_device(data, microbatches):
    single_gpu_time, multi_gpu_time = (
        compute_time(data=devices, microbatches=microbatches) for devices in (1, data)
    )
    persistent_factor = straggler_slowdown(default_parameter_values()["site.stragglers"], data, 1)
    assert multi_gpu_time / single_gpu_time == pytest.approx(persistent_factor, rel=1e-9)


@pytest.mark.parametrize(("data", "microbatches"), [(8, 1), (8, 16), (64, 1)])
def test_random_straggler_slowdown_follows_the_gpu_and_microbatch_count_formula(data, microbatches):
    profile = load_profile("generic")
    single_gpu_time, multi_gpu_time = (
        simulate(
            make_small_plan(device=V100, data=devices, microbatches=microbatches),
            engine="analytical",
            profile=profile,
        ).breakdown.compute_s
        for devices in (1, data)
    )
    expected = straggler_slowdown(profile.pass_spread, data, microbatches)
    assert multi_gpu_time / single_gpu_time == pytest.approx(expected, rel=1e-9)


def test_parameter_servers_have_no_straggler_penalty():
    server_keys = {"synchronization.scheme": "parameter-server"}
    single_gpu_time, multi_gpu_time = (
        compute_time(server_keys, data=devices) for devices in (1, 64)
    )
    assert multi_gpu_time == pytest.approx(single_gpu_time, rel=1e-9)


def test_straggler_delay_is_not_multiplied_by_intra_node_contention():
    measured_step_keys = {"device_step.time": "100 ms"}
    single_gpu_time = compute_time(measured_step_keys)
    straggler_delay = compute_time(measured_step_keys, data=8, per_node=8) - single_gpu_time
    crowded = compute_time(measured_step_keys | {"device_step.crowding": "1.5"}, data=8, per_node=8)
    assert straggler_delay > 0
    assert crowded == pytest.approx(1.5 * single_gpu_time + straggler_delay, rel=1e-9)


def test_report_shows_the_wait_for_the_slowest_gpu():
    result = simulate(make_small_plan(device=V100, data=8, hidden=1024, length=512))
    assert "for the slowest of 8 GPUs" in explained_report(result)
