"""Hardware that is twice as fast halves the step, and faster is never slower."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import (
    build_job_on_hardware,
    make_small_plan,
    random_plans,
    rescale_quantities,
    step_time,
)

pytestmark = pytest.mark.usefixtures("without_nccl_model")

TWICE_AS_FAST = {"s": 0.5, "B": 1.0, "FLOP": 1.0, "W": 1.0}


def twice_as_fast(record):
    """Return a cluster or calibration profile with all rates doubled and times halved."""
    return rescale_quantities(record, type(record), TWICE_AS_FAST)


def test_twice_as_fast_doubles_rates_and_halves_times():
    job = build_job(freeze_plan(make_small_plan(data=2)))
    fast_job = build_job_on_hardware(make_small_plan(data=2), twice_as_fast)
    base_cluster, fast_cluster = job.cluster, fast_job.cluster
    assert fast_cluster.device.memory_bandwidth == 2 * base_cluster.device.memory_bandwidth
    assert fast_cluster.device.peak["fp16"] == 2 * base_cluster.device.peak["fp16"]
    assert fast_cluster.device.memory == base_cluster.device.memory
    assert fast_cluster.network.bandwidth == 2 * base_cluster.network.bandwidth
    assert fast_cluster.network.latency == base_cluster.network.latency / 2
    assert fast_job.profile.kernel_time == job.profile.kernel_time / 2
    assert fast_job.profile.matrix_efficiency == job.profile.matrix_efficiency
    for name, fit in job.profile.links.items():
        assert fast_job.profile.links[name].hop == fit.hop / 2


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=30)
def test_every_rate_doubled_and_every_latency_halved_halves_the_step(plan):
    base_job, fast_job = build_job(freeze_plan(plan)), build_job_on_hardware(plan, twice_as_fast)
    # Scaling by a power of two is exact.
    assert 2 * step_time(fast_job) == step_time(base_job)
    doubled_fast_ends = (2 * span.end for span in simulate_timeline(fast_job, "event").spans)
    slow_ends = [span.end for span in simulate_timeline(base_job, "event").spans]
    assert list(doubled_fast_ends) == pytest.approx(slow_ends, rel=1e-12)


SPEEDUPS = {
    "peak": lambda cluster, profile, factor: (
        _with_device(cluster, peak=_scale_values(cluster.device.peak, factor)),
        profile,
    ),
    "memory": lambda cluster, profile, factor: (
        _with_device(cluster, memory_bandwidth=factor * cluster.device.memory_bandwidth),
        profile,
    ),
    "fabric": lambda cluster, profile, factor: (
        _with_faster_link(cluster, "fabric", factor),
        profile,
    ),
    "network": lambda cluster, profile, factor: (
        _with_faster_link(cluster, "network", factor),
        profile,
    ),
    "kernel": lambda cluster, profile, factor: (
        cluster,
        replace(profile, kernel_time=profile.kernel_time / factor),
    ),
    "forward host": lambda cluster, profile, factor: (
        cluster,
        replace(profile, host_forward=profile.host_forward / factor),
    ),
    "backward host": lambda cluster, profile, factor: (
        cluster,
        replace(profile, host_backward=profile.host_backward / factor),
    ),
    "message host": lambda cluster, profile, factor: (
        cluster,
        replace(profile, host_message=profile.host_message / factor),
    ),
    "pass host": lambda cluster, profile, factor: (
        cluster,
        replace(profile, host_pass=profile.host_pass / factor),
    ),
    "step host": lambda cluster, profile, factor: (
        cluster,
        replace(profile, host_step=profile.host_step / factor),
    ),
    "hop": lambda cluster, profile, factor: (
        cluster,
        _with_faster_link_fits(profile, "hop", factor),
    ),
    "start": lambda cluster, profile, factor: (
        cluster,
        _with_faster_link_fits(profile, "start", factor),
    ),
    "transfer": lambda cluster, profile, factor: (
        cluster,
        _with_faster_link_fits(profile, "transfer", factor),
    ),
}


def _scale_values(mapping, factor):
    return {key: factor * value for key, value in mapping.items()}


def _with_device(cluster, **changes):
    return replace(cluster, device=replace(cluster.device, **changes))


def _with_faster_link(cluster, name, factor):
    link = getattr(cluster, name)
    return replace(cluster, **{name: replace(link, bandwidth=factor * link.bandwidth)})


def _with_faster_link_fits(profile, key, factor):
    links = {
        name: replace(fit, **{key: getattr(fit, key) / factor})
        for name, fit in profile.links.items()
    }
    return replace(profile, links=links)


@given(random_plans(), st.sampled_from(sorted(SPEEDUPS)), st.floats(1, 100))
@settings(derandomize=True, deadline=None, max_examples=30)
def test_faster_hardware_component_never_increases_the_analytical_step_time(
    plan, component, factor
):
    job = build_job(freeze_plan(plan))
    cluster, profile = SPEEDUPS[component](job.cluster, job.profile, factor)
    hardware_by_type = {type(job.cluster): cluster, type(job.profile): profile}
    fast_job = build_job_on_hardware(plan, lambda record: hardware_by_type[type(record)])
    # No op gets longer, so no path gets longer, up to rounding.
    assert step_time(fast_job) <= step_time(job) * (1 + 1e-12)
