"""Steps wait for the slowest device: more with more devices, less with more passes."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.cost_models.formulas.lateness import lateness
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.topologies.layers import default_values
from rehearsal.topologies.profile_file import load_profile
from tests.laws.small_plans import plan

V100 = "v100-sxm2-16gb"


def compute_s(keys=None, **choices):
    """Time of kernels in a step whose replicas each have the same work."""
    given = plan(device=V100, hidden=1024, length=512, **choices).replace(keys or {})
    return simulate(given, engine="analytical").breakdown.compute_s


@pytest.mark.parametrize(("data", "microbatches"), [(8, 1), (8, 16), (64, 1)])
def test_kernels_take_as_long_as_on_the_slowest_device(data, microbatches):
    one, many = (compute_s(data=devices, microbatches=microbatches) for devices in (1, data))
    lasting = lateness(default_values()["site.stragglers"], data, 1)
    assert many / one == pytest.approx(lasting, rel=1e-9)


@pytest.mark.parametrize(("data", "microbatches"), [(8, 1), (8, 16), (64, 1)])
def test_noise_between_passes_averages_out(data, microbatches):
    profile = load_profile("generic")
    one, many = (
        simulate(
            plan(device=V100, data=devices, microbatches=microbatches),
            engine="analytical",
            profile=profile,
        ).breakdown.compute_s
        for devices in (1, data)
    )
    expected = lateness(profile.pass_spread, data, microbatches)
    assert many / one == pytest.approx(expected, rel=1e-9)


def test_nobody_waits_for_a_device_that_sends_to_servers_by_itself():
    served = {"synchronization.scheme": "parameter-server"}
    alone, many = (compute_s(served, data=devices) for devices in (1, 64))
    assert many == pytest.approx(alone, rel=1e-9)


def test_who_is_late_has_to_itself_what_a_node_shares():
    step = {"device_step.time": "100 ms"}
    alone = compute_s(step)
    late = compute_s(step, data=8, per_node=8) - alone
    crowded = compute_s(step | {"device_step.crowding": "1.5"}, data=8, per_node=8)
    assert late > 0
    assert crowded == pytest.approx(1.5 * alone + late, rel=1e-9)


def test_a_report_says_how_long():
    result = simulate(plan(device=V100, data=8, hidden=1024, length=512))
    assert "for the slowest of 8 GPUs" in text_report(result)
