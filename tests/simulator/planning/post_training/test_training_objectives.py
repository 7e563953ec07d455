"""DPO, distillation and the trainer's passes of RL, as ordinary plans."""

import json

import pytest

from rehearsal import Plan, PlanError, search, simulate
from rehearsal.simulator.prediction import post_training_passes as passes
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.flops_utilization import hardware_flop, model_flop
from rehearsal.simulator.prediction.training_run.run_cost import count_run_steps
from tests.simulator.reports import unwrap

BASE = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "layers": 8, "sequence_length": 2048},
        "batch": {"global": 64, "micro": 1},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
)
DPO = {"training.objective": "dpo"}
NO_REFERENCE = {"training.reference_model": "precomputed"}
TEACHER = {"training.objective": "distillation", "training.reference_model": "llama3-70b"}
FSDP = {"training.library": "hf-fsdp"}
LAYOUTS = {
    "DDP": {"parallelism.zero": 0},
    "FSDP": FSDP,
    "ZeRO-3": {"training.library": "deepspeed", "parallelism.zero": 3},
    "TP and interleaved PP": {
        "training.library": "nemo",
        "parallelism.tensor": 2,
        "parallelism.pipeline": 2,
        "parallelism.schedule": "interleaved",
        "parallelism.virtual_stages": 2,
    },
    "PP and FSDP": {
        "training.library": "torchtitan",
        "parallelism.pipeline": 2,
        "parallelism.zero": 3,
    },
    "DualPipe": {"parallelism.pipeline": 2, "parallelism.schedule": "dualpipe"},
}


def bytes_of(result, op):
    return sum(row.bytes for row in result.ledger if row.op == op)


def rl_update(objective, changes):
    """Return the plan of one RL update, as `[rollout]` derives it."""
    plan = BASE.replace(changes)
    training = plan.training.with_derived(objective=objective)
    return freeze_plan(plan.model_copy(update={"training": training}))


def test_a_dpo_sample_is_two_sequences_and_the_reference_adds_a_forward_pass():
    supervised, dpo = simulate(BASE), simulate(BASE.replace(DPO))
    assert model_flop(dpo.job) == pytest.approx(2 * 4 / 3 * model_flop(supervised.job))
    assert dpo.tokens_per_s == pytest.approx(2 * 2048 * dpo.samples_per_s)
    assert dpo.samples_per_s == pytest.approx(64 / dpo.step_time_s)
    precomputed = simulate(BASE.replace(DPO | NO_REFERENCE))
    doubled = simulate(BASE.replace({"batch.global": 128, "batch.micro": 2}))
    assert precomputed.step_time_s == pytest.approx(doubled.step_time_s)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_reference_costs_a_forward_pass_under_every_layout(layout):
    plan = BASE.replace(LAYOUTS[layout] | DPO)
    result, without = simulate(plan), simulate(plan.replace(NO_REFERENCE))
    assert 1.2 < result.step_time_s / without.step_time_s < 1.45
    assert result.memory.weights > without.memory.weights
    assert result.memory.optimizer == without.memory.optimizer
    assert simulate(plan, engine="analytical").step_time_s == pytest.approx(result.step_time_s)


@pytest.mark.parametrize(
    ("changes", "bytes_per_parameter"),
    [
        ({"parallelism.zero": 2, "training.library": "deepspeed"}, 2),
        ({"training.library": "hf-ddp"}, 4),
        (FSDP, 4 / 8),
        (FSDP | {"model.lora_rank": 8}, 0),
        (FSDP | {"model.lora_rank": 8, "training.reference_model": "copy"}, 2 / 8),
    ],
)
def test_the_reference_is_sharded_only_by_zero_3_and_is_free_under_lora(
    changes, bytes_per_parameter
):
    plan = BASE.replace(DPO | changes)
    extra = simulate(plan).memory.weights - simulate(plan.replace(NO_REFERENCE)).memory.weights
    assert extra == pytest.approx(bytes_per_parameter * BASE.build_model().parameters)


def test_fsdp_gathers_a_teacher_once_per_micro_batch_and_reduces_nothing_more():
    plan = BASE.replace(FSDP | TEACHER)
    result, alone = simulate(plan), simulate(plan.replace(NO_REFERENCE))
    teacher_bytes = 2 * 70_553_706_496
    extra = bytes_of(result, "all-gather") - bytes_of(alone, "all-gather")
    assert extra == pytest.approx(plan.num_microbatches * teacher_bytes)
    assert bytes_of(result, "reduce-scatter") == bytes_of(alone, "reduce-scatter")


def test_a_pipeline_also_sends_the_teachers_wider_activations_forward():
    plan = BASE.replace(TEACHER | {"parallelism.pipeline": 2, "parallelism.zero": 1})
    sent, alone = (bytes_of(simulate(each), "send") for each in (plan, plan.replace(NO_REFERENCE)))
    assert sent / alone == pytest.approx((2 * 4096 + 8192) / (2 * 4096))


def test_a_tiled_head_trades_a_recomputed_gemm_for_the_logits():
    plan = BASE.replace(FSDP | DPO)
    eager, tiled = simulate(plan), simulate(plan.replace({"model.fused_loss": True}))
    assert tiled.memory.allocated < eager.memory.allocated - 2 * 4 * 2 * 2048 * 128_256
    assert model_flop(tiled.job) == model_flop(eager.job)
    recomputed = hardware_flop(tiled.job) - hardware_flop(eager.job)
    assert recomputed == pytest.approx(128 * 2 * 2048 * 4096 * 128_256)


def test_a_run_counts_the_tokens_of_both_sequences_and_the_pairs_as_samples():
    by_tokens = BASE.replace(DPO | {"run.tokens": 10 * 64 * 2 * 2048})
    by_samples = BASE.replace(DPO | {"run.samples": 10 * 64})
    assert [count_run_steps(freeze_plan(plan)) for plan in (by_tokens, by_samples)] == [10, 10]


def test_the_report_names_the_objective_and_says_that_its_interval_is_assumed():
    result = simulate(BASE.replace(FSDP | DPO))
    text = unwrap(result.text())
    assert "DPO on pairs" in text
    assert "a frozen copy, 1.30 GiB of weights per GPU" in text
    assert "no blind test had" in text
    assert (result.interval_kind, result.is_interval_measured) == ("fine-tuning", False)


def test_search_shards_a_teacher_that_does_not_fit_on_one_gpu():
    best = search(BASE.replace(TEACHER | {"batch.micro": None})).best
    result = simulate(best)
    parallelism = result.plan.parallelism
    assert parallelism.zero == 3 or parallelism.tensor * parallelism.pipeline >= 2
    assert result.status == "completed"


def test_a_teachers_config_is_relative_to_the_plan_and_is_read_again(tmp_path):
    config = {"model_type": "llama", "hidden_size": 512, "num_attention_heads": 8}
    config |= {"intermediate_size": 1024, "vocab_size": 128_256}
    path, hashes, times = tmp_path / "plan.toml", set(), []
    plan_text = BASE.replace({"training.objective": "distillation"}).dump()
    path.write_text(plan_text.replace("[training]", '[training]\nreference_model = "t.json"'))
    for num_layers in (2, 40):
        (tmp_path / "t.json").write_text(json.dumps(config | {"num_hidden_layers": num_layers}))
        hashes.add(Plan.load(path).content_hash)
        times.append(simulate(path).step_time_s)
    assert len(hashes) == 2
    assert times[0] < times[1]


@pytest.mark.parametrize(
    ("changes", "key", "words"),
    [
        ({"training.reference_model": True}, "training.reference_model", "supervised"),
        (DPO | {"training.reference_model": 3}, "training.reference_model", "precomputed"),
        (DPO | {"training.reference_model": "nope"}, "training.reference_model", "unknown model"),
        (DPO | {"training.reference_model": "no.json"}, "training.reference_model", "be read"),
        (DPO | {"training.reference_model": "llama2-7b"}, "training.reference_model", "vocabulary"),
        (DPO | {"training.reference_model": "resnet50"}, "training.reference_model", ""),
        (
            DPO | {"model.name": "bert-large", "model.sequence_length": 128},
            "training.objective",
            "",
        ),
        (DPO | {"model.num_labels": 1}, "training.objective", "reward model"),
    ],
)
def test_an_objective_that_cannot_run_is_an_error_at_its_key(changes, key, words):
    with pytest.raises(PlanError) as error:
        BASE.replace(changes)
    (issue,) = error.value.faults
    assert issue.key == key
    assert words in issue.problem + issue.hint


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_scoring_pass_takes_about_a_third_of_an_update_and_less_memory(layout):
    plan = rl_update("ppo", LAYOUTS[layout])
    assert passes.scoring_roles(plan) == ("policy", "reference", "critic")
    policy, reference, critic = (
        passes.time_scoring_pass(plan, role, 64) for role in passes.scoring_roles(plan)
    )
    assert critic < reference < policy  # logits, and then their entropy
    policy_update = passes.simulate_update(plan, "policy").step_time
    # ZeRO-3's hooks take longer in the forward than in the backward pass.
    assert 0.2 < reference / policy_update < (0.6 if layout == "ZeRO-3" else 0.5)
    assert passes.simulate_update(plan, "critic").step_time < policy_update
    # A longer pass fills its pipeline only once.
    assert 8 < passes.time_scoring_pass(plan, "reference", 640) / reference < 10.01
    scoring = max(peak.breakdown.total for peak in passes.scoring_peaks(plan, "policy"))
    update = passes.update_peak(plan, "policy").breakdown
    assert update.overhead < scoring < update.total - update.weights - update.optimizer


def test_a_critic_adds_the_states_of_the_model_without_its_logits():
    (states,) = passes.list_idle_states(rl_update("ppo", FSDP))
    critic_parameters = BASE.build_model().parameters - 4096 * 128_256 + 4096
    assert states["critic"].optimizer == pytest.approx(8 * critic_parameters / 8, rel=1e-4)
