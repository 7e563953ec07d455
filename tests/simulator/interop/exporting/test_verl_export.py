"""An RL plan that is exported to verl imports as the same job, or export names what verl lacks."""

import pytest

from rehearsal import PlanError, export_plan
from rehearsal.simulator.planning.post_training.objectives import has_reference
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.generators import size_generators
from rehearsal.simulator.prediction.rollout.memory import find_rollout_memory
from tests.simulator.interop.exporting.verl_jobs import (
    FEATURES,
    MEGATRON,
    list_command_words,
    make_rl_plan,
)
from tests.simulator.interop.importing.helpers import import_files, plan_values
from tests.simulator.prediction.rollout.generated_plans import generate_rl_plan


def check_round_trip(plan, folder, **options):
    script = export_plan(plan, **options)
    imported = import_files(folder, {"run.sh": script})
    assert not imported.plan.imported.dropped
    if 'add "reference" to rollout.offload' in script:
        plan = plan.replace({"rollout.offload": imported.plan.rollout.offload})
    if plan.training.tool is None:  # the same settings, in verl's loop
        assert 'predict with training.tool = "verl"' in script
        keys = ("training.foreach", "training.gradient_precision", "parallelism.recompute")
        layout = (f"parallelism.{name}" for name in ("fsdp_version", "zero", "sequence"))
        kept = plan_values(resolve_plan(plan), (*keys, *layout))
        generators = size_generators(resolve_plan(plan))
        kept["rollout.tensor"] = generators.tp_size
        kept["rollout.memory_fraction"] = generators.memory_fraction
        kept["rollout.offload"] = sorted(find_rollout_memory(resolve_plan(plan)).offloaded)
        kept["rollout.max_sequences"] = plan.rollout.max_sequences
        kept["training.reference_model"] = has_reference(plan.training)
        if plan.model.lora_rank and plan.parallelism.zero == 3:  # verl's default is fp32
            kept["training.parameter_precision"] = plan.training.precision
        plan = plan.replace({"training.tool": "verl", **kept})
    before, after = predict(plan), predict(imported.plan)
    assert after.rollout.section.scheme == plan.rollout.scheme
    assert after.step_time_s == pytest.approx(before.step_time_s, rel=1e-3)
    assert after.rollout.memory.by_phase == pytest.approx(before.rollout.memory.by_phase, rel=1e-3)


@pytest.mark.parametrize("name", FEATURES)
def test_features_survive_a_round_trip(name, tmp_path):
    check_round_trip(make_rl_plan(FEATURES[name]), tmp_path)


@pytest.mark.parametrize("seed", [1, 4])
def test_generated_plans_survive_a_round_trip_under_slurm(seed, tmp_path):
    changes = {"batch.padding": "none", "rollout.oversampling": 1, "training.objective": "grpo"}
    plan = generate_rl_plan(seed).replace(changes)
    check_round_trip(plan, tmp_path, slurm=True)


def test_the_command_has_the_split_and_counts_in_verls_units():
    changes = {"parallelism.context": 2, "rollout.gpus": 4, "rollout.max_staleness": 3}
    words = list_command_words(export_plan(make_rl_plan(MEGATRON | changes), "verl"))
    assert words[:8] == [
        "ray",
        "symmetric-run",
        "--address",
        "head:6379",
        "--min-nodes",
        "2",
        "--num-gpus",
        "4",
    ]
    assert set(words) >= {
        "trainer.v1.trainer_mode=separate_async",
        "trainer.v1.separate_async.parameter_sync_step=2",
        "trainer.nnodes=1",
        "actor_rollout_ref.rollout.nnodes=1",
        "actor_rollout_ref.actor.ppo_mini_batch_size=16",
        "actor_rollout_ref.actor.ppo_max_token_len_per_gpu=1024",
    }


@pytest.mark.parametrize(
    ("key", "value", "others"),
    [
        ("parallelism.tensor", 2, {}),
        ("parallelism.zero", 3, MEGATRON),
        ("batch.global", 8, {"rollout.samples_per_prompt": 16}),
        ("batch.padding", "max-length", {}),
        ("model.quantization", "nf4", {"model.lora_rank": 8}),
        ("rollout.quantization", "int8", {}),
        ("training.optimizer", "adafactor", {}),
        ("training.reference_model", "qwen2.5-3b", {}),
    ],
)
def test_export_names_what_verl_cannot_run(key, value, others):
    plan = make_rl_plan({"batch.micro": 1, key: value, **others})
    with pytest.raises(PlanError) as error:
        export_plan(plan)
    assert [issue.key for issue in error.value.faults] == [key]
