"""The change suggested for an out-of-memory plan is minimal and makes it fit."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.memory import oom_advice
from rehearsal.simulator.prediction.memory.oom_advice import suggest_memory_fix
from tests.laws.small_plans import small_plan_sections


def large_plan(layers=32, hidden=4096, seq_len=2048, heads=32, micro_batch_size=1, **plan_kwargs):
    """Build a plan with several billion parameters on A100s."""
    dimensions = {"layers": layers, "hidden": hidden, "length": seq_len, "heads": heads}
    plan_data = small_plan_sections(
        **dimensions, micro=micro_batch_size, vocabulary=32000, **plan_kwargs
    )
    plan_data["model"]["attention"] = "flash"
    return Plan.from_mapping(plan_data)


@pytest.mark.parametrize(
    ("plan_kwargs", "expected_keys"),
    [
        # 6.7 billion parameters need 16 bytes each; with ZeRO-1, 2 + 2 + 12 / 8 fit.
        ({"data": 8}, {"parallelism.zero"}),
        # One replica has no state to shard, so activations must shrink.
        ({"tensor": 8, "micro_batch_size": 32}, {"batch.micro"}),
        ({"tensor": 8, "seq_len": 65536}, {"parallelism.recompute"}),
    ],
)
def test_smallest_suggested_change_makes_the_plan_fit(plan_kwargs, expected_keys):
    plan = large_plan(**plan_kwargs)
    result = simulate(plan, engine="analytical")
    assert result.status == "out_of_memory"
    change, peak_bytes = suggest_memory_fix(freeze_plan(plan))
    assert set(change) == expected_keys
    changed_plan = plan.replace({"parallelism.data": None, **change})
    new_result = simulate(changed_plan, engine="analytical")
    assert new_result.status == "completed"
    assert new_result.memory_peak_bytes == peak_bytes
    assert result.to_json()["remedy"]["change"] == change


def test_full_sharding_is_suggested_before_model_parallelism():
    overrides = {"parallelism.zero": 3, "parallelism.shard": 1}
    plan = large_plan(data=16, per_node=8).replace(overrides)
    assert suggest_memory_fix(freeze_plan(plan))[0] == {"parallelism.shard": 16}


def test_context_parallelism_is_suggested_for_long_sequences():
    plan = large_plan(layers=2, seq_len=1048576, data=16, per_node=8, microbatches=1)
    assert "parallelism.context" in suggest_memory_fix(freeze_plan(plan))[0]


def test_no_suggestion_if_the_model_cannot_fit():
    assert suggest_memory_fix(freeze_plan(large_plan(layers=512, hidden=16384, data=1))) is None


@pytest.mark.parametrize(("zero", "expected"), [(0, {1, 2, 3}), (2, {3}), (3, set())])
def test_only_higher_zero_stages_are_tried(zero, expected):
    plan = freeze_plan(large_plan(data=8).replace({"parallelism.zero": zero}))
    stages = {
        change.get("parallelism.zero") for change in oom_advice._iter_memory_saving_overrides(plan)
    }
    assert stages - {None} == expected
