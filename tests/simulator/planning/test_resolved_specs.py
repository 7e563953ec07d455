"""A resolved plan builds each of its specs once, and every consumer reads that spec."""

import inspect
from collections import Counter
from dataclasses import replace

import pytest

from rehearsal import Plan, simulate
from rehearsal.models.model import Layer
from rehearsal.simulator.memory.host_memory import estimate_host_memory
from rehearsal.simulator.planning import resolved_plan
from rehearsal.simulator.planning.specs.optimizer import UPDATE_RULES
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.prediction.training_run.run_cost import checkpoint_bytes
from tests.conftest import clear_caches

BASE_CONFIG = {
    "model": {"name": "llama3-8b", "layers": 2, "sequence_length": 256},
    "batch": {"global": 4, "micro": 1},
    "cluster": {"device": "h100", "gpus_per_node": 2},
}
ONE_GPU = {"cluster.gpus_per_node": 1}
BUILDERS = [
    "build_optimizer_spec",
    "build_sharding_config",
    "build_shard_spec",
    "build_data_parallel_spec",
    "resolve_layer_settings",
]
PLAN_VARIANTS = {
    "ddp": {},
    "fsdp": {"training.library": "fsdp", "batch.mean_length": 100},
    "pipeline": {"parallelism.pipeline": 2},
    "cpu optimizer": {"parallelism.zero": 2, "training.offload": True},
    "parameter server": {"synchronization.scheme": "parameter-server"},
    "experts": {"model.name": "mixtral-8x7b", "parallelism.expert": 2},
    "reference model": {"training.objective": "dpo", "parallelism.zero": 3},
}


def make_plan(overrides):
    return Plan.from_mapping(BASE_CONFIG, overrides)


def optimizer_time(job):
    (sequence,) = (op.sequence for op in job.workload.ops if op.name == "optimizer")
    return job.timings[sequence].device_time


def optimizer_costs():
    clear_caches()
    on_gpu = build_job(freeze_plan(make_plan(ONE_GPU)))
    on_cpu = build_job(freeze_plan(make_plan(ONE_GPU | {"training.offload": True})))
    return {
        "gpu memory": find_step_peak(on_gpu).breakdown.optimizer,
        "host memory": estimate_host_memory(on_cpu).optimizer,
        "checkpoint": checkpoint_bytes(on_gpu.resolved),
        "gpu time": optimizer_time(on_gpu),
        "cpu time": optimizer_time(on_cpu),
    }


def test_more_optimizer_state_reaches_both_memories_the_checkpoint_and_both_times(monkeypatch):
    before = optimizer_costs()
    monkeypatch.setitem(UPDATE_RULES, "adam", UPDATE_RULES["adam"]._replace(compact_state_bytes=2))
    after = optimizer_costs()
    clear_caches()
    num_params = make_plan(ONE_GPU).build_model().parameters
    for size in ("gpu memory", "host memory", "checkpoint"):
        assert after[size] - before[size] == pytest.approx(2 * num_params), size
    assert after["gpu time"] > before["gpu time"]
    assert after["cpu time"] > before["cpu time"]


@pytest.fixture
def builds(monkeypatch):
    """Count the calls of each spec's builder, by the plan that made them and their layer."""
    counts = Counter()

    def count_calls(build):
        def counted(*arguments):
            plan = inspect.currentframe().f_back.f_locals["self"]
            layer = arguments[-1] if isinstance(arguments[-1], Layer) else None
            counts[build.__name__, plan, layer] += 1
            return build(*arguments)

        return counted

    for name in BUILDERS:
        monkeypatch.setattr(resolved_plan, name, count_calls(getattr(resolved_plan, name)))
    return counts


@pytest.mark.parametrize("variant", PLAN_VARIANTS)
def test_a_prediction_builds_each_spec_at_most_once_per_resolved_plan(variant, builds):
    clear_caches()
    simulate(make_plan(PLAN_VARIANTS[variant])).to_json()
    assert {name for name, *_ in builds} == set(BUILDERS)
    assert [key for key, count in builds.items() if count > 1] == []


def test_a_plan_builds_no_spec_until_it_is_read(builds):
    freeze_plan(make_plan({}))
    assert not builds


def test_a_copy_with_another_profile_keeps_the_specs():
    plan = freeze_plan(make_plan({}))
    optimizer, other_profile = plan.optimizer, replace(plan.profile, overlap_slowdown=0.5)
    copy = plan.with_profile(other_profile)
    assert copy.optimizer is optimizer
    assert copy.profile is copy.explicit_profile is other_profile is not plan.profile
