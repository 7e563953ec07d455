"""`resolve_plan` chooses automatic defaults once, and the model is built only once."""

import dataclasses
import pickle

import pytest

from rehearsal import Plan, calibrate, simulate
from rehearsal.simulator.cli import main
from rehearsal.simulator.errors import TooExpensive
from rehearsal.simulator.output.reporting.summary import format_summary
from rehearsal.simulator.planning.model_setup import model_customization
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.paths import ROOT

PLANS = ROOT / "plans"
# Between them: automatic defaults, a pipeline, experts, a topology graph and fused norms.
EXAMPLES = [
    "llama3-70b-64gpu",
    "llama3-8b-128gpu-fsdp",
    "mixtral-8x7b-64gpu",
    "gpt-1.3b-leaf-spine",
    "resnet50-16gpu-ethernet",
]
NEEDS_SHARDING = {
    "model": {"name": "llama3-8b", "sequence_length": 2048},
    "batch": {"global": 128},
    "cluster": {"device": "a100", "gpus_per_node": 8},
}


@pytest.fixture
def plans_built(monkeypatch):
    """Record every plan whose model is requested."""
    plans, build_model = [], Plan.build_model
    monkeypatch.setattr(Plan, "build_model", lambda plan: plans.append(plan) or build_model(plan))
    return plans


def count_requests(plans, plan):
    """Count how often the model of `plan` itself, not of a variant of it, was requested."""
    written = plan.model_dump(exclude_unset=True)
    return sum(other.model_dump(exclude_unset=True) == written for other in plans)


@pytest.mark.parametrize("name", EXAMPLES)
def test_a_prediction_and_its_summary_build_the_model_once(name, plans_built):
    plan = Plan.load(PLANS / f"{name}.toml")
    model_customization._customize_model.cache_clear()
    result = simulate(plan)
    format_summary(result)
    result.to_json()
    assert model_customization._customize_model.cache_info().misses == 1
    assert count_requests(plans_built, plan) == 1


@pytest.mark.parametrize("name", EXAMPLES)
def test_predict_command_builds_the_model_once(name, plans_built, capsys):
    path = PLANS / f"{name}.toml"
    with pytest.raises(SystemExit) as exit_info:
        main([str(path), "--explain", "--sources"])
    assert exit_info.value.code == 0
    assert "step time" in capsys.readouterr().out
    assert count_requests(plans_built, Plan.load(path)) == 1


def test_resolve_plan_chooses_a_zero_stage_while_freeze_plan_keeps_the_default():
    plan = Plan.from_mapping(NEEDS_SHARDING)
    assert freeze_plan(plan).parallelism.zero == 0
    resolved = resolve_plan(plan)
    assert resolved.parallelism.zero == resolved.source.parallelism.zero == 3
    assert resolved.num_microbatches == 128 // 8 // resolved.batch.micro
    assert not resolved.source.is_written("parallelism.zero")


def test_resolving_a_resolved_plan_changes_nothing():
    resolved = resolve_plan(Plan.from_mapping(NEEDS_SHARDING))
    assert resolve_plan(resolved) is resolved
    assert resolve_plan(resolved.source).source == resolved.source


def test_another_calibration_profile_does_not_change_the_automatic_defaults():
    plan = Plan.from_mapping(NEEDS_SHARDING)
    resolved = resolve_plan(plan)
    wasteful = dataclasses.replace(resolved.profile, allocator_share=1.0)
    other = resolve_plan(plan, wasteful)
    assert other.profile is wasteful
    assert other.source == resolved.source


def test_a_resolved_plan_is_frozen_and_can_be_pickled():
    resolved = resolve_plan(Plan.from_mapping(NEEDS_SHARDING))
    with pytest.raises(dataclasses.FrozenInstanceError):
        resolved.world_size = 1
    copy = pickle.loads(pickle.dumps(resolved))
    assert (copy.source, copy.batch.micro) == (resolved.source, resolved.batch.micro)
    assert copy.built_model.parameters == resolved.built_model.parameters


def test_plans_with_the_same_model_settings_reuse_one_model_object():
    plan = Plan.load(PLANS / "resnet50-16gpu-ethernet.toml")
    plan = plan.replace({"training.framework": "torch"})
    fused = plan.replace({"training.framework": "megatron"})
    assert fused.build_model() is not plan.build_model()
    assert fused.replace({"cluster.nodes": 1}).build_model() is fused.build_model()


def test_results_expose_plain_plans():
    result = simulate(PLANS / "easgd-facebook-128gpu.toml")
    plans = (
        result.plan,
        result.memory_plan,
        result.job.plan,
        result.run.plan,
        result.run.memory_plan,
    )
    assert [type(plan) for plan in plans] == [Plan] * 5


def test_the_generic_profile_is_shared_between_plans():
    plan = Plan.from_mapping(NEEDS_SHARDING, {"cluster.profile": "generic"})
    assert freeze_plan(plan).profile is freeze_plan(plan.replace(nodes=2)).profile


def test_an_oversized_plan_is_refused_even_if_it_is_already_resolved():
    plan = Plan.from_mapping(NEEDS_SHARDING, {"batch.micro": 1, "model.layers": 8000})
    resolved = freeze_plan(plan.replace({"parallelism.zero": 3}))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("REHEARSAL_MAX_CPU_TIME", "1 s")
        with pytest.raises(TooExpensive, match="layer by layer"):
            predict(resolved)
        with pytest.raises(TooExpensive, match="layer by layer"):
            calibrate([(resolved.source, "4 s")])
