"""A plan can state its loss, and a job fits only if it does with every loss that it may have."""

import pytest

from rehearsal import Plan, PlanError, export_plan, scale, search, simulate
from rehearsal.simulator.prediction.oom_remedies import find_remedies
from rehearsal.simulator.prediction.predict import predict
from tests.simulator.reports import find_assumption, unwrap

GIB = 2**30
PRECISION, FUSED = "model.loss_precision", "model.fused_loss"
TORCHTITAN = {
    "model": {"name": "qwen3-8b", "sequence_length": 8192},
    "batch": {"global": 32, "micro": 4},
    "parallelism": {"recompute": "full"},
    "training": {"library": "torchtitan", "master_weights": False},
    "cluster": {"device": "h100", "gpus_per_node": 8},
}
OWN_LOOP = {
    "model": {"name": "llama3-8b", "sequence_length": 4096, "lora_rank": 16},
    "batch": {"global": 16, "micro": 4},
    "parallelism": {"recompute": "full"},
    "training": {"library": "hf-ddp-5"},
    "cluster": {"device": "l40s"},
}
BERT = {"model.name": "bert-large", "model.sequence_length": 512}
COMPILED = Plan.from_mapping(TORCHTITAN, {"training.library": "torchtitan-compiled"})


@pytest.mark.parametrize("master_weights", [False, True])
def test_torchtitan_upcasts_its_logits_with_or_without_master_weights(master_weights):
    result = simulate(Plan.from_mapping(TORCHTITAN, {"training.master_weights": master_weights}))
    assert result.memory.activations / GIB == pytest.approx(28.0, abs=0.05)
    assert result.memory.working / GIB == pytest.approx(37.1, abs=0.05)
    assert result.fits != "yes"


def test_a_loss_on_bf16_logits_takes_half_of_the_memory_and_less_time():
    upcast, plain = (
        simulate(Plan.from_mapping(OWN_LOOP, {PRECISION: p})) for p in ("fp32", "bf16")
    )
    assert upcast.memory == simulate(OWN_LOOP).memory
    assert (upcast.status, plain.fits) == ("out_of_memory", "yes")
    assert plain.memory.working == pytest.approx(upcast.memory.working / 2)
    assert upcast.memory.activations - plain.memory.activations == 2 * 4 * 4096 * 128256
    assert plain.memory_peak_bytes / GIB == pytest.approx(38.6, abs=0.1)
    assert plain.step_time_s < upcast.step_time_s


@pytest.mark.parametrize(
    ("changes", "default", "other"),
    [
        (BERT, "bf16", "fp32"),
        (BERT | {"library": "hf-ddp"}, "fp32", "bf16"),
        ({"training.objective": "dpo"}, "fp32", "bf16"),
        ({"training.objective": "dpo", "library": "deepspeed"}, "bf16", "fp32"),
        ({"library": "megatron-lm"}, "fp32", "bf16"),
    ],
    ids=["BERT", "BERT under autocast", "DPO", "DPO under DeepSpeed", "Megatron-LM"],
)
def test_the_key_overrides_each_default_in_either_direction(changes, default, other):
    plan = Plan.from_mapping(OWN_LOOP).replace(changes)
    held = {
        precision: simulate(plan.replace({PRECISION: precision})).memory.allocated
        for precision in (None, default, other)
    }
    assert held[None] == held[default]
    assert held["bf16"] < held["fp32"]


def test_a_sharded_16_bit_loss_reduces_the_target_logits_in_16_bits():
    plan = Plan.from_mapping(TORCHTITAN, {"parallelism.tensor": 2, "batch.global": 16})
    upcast, plain = (
        sum(row.bytes for row in simulate(plan.replace({PRECISION: precision})).ledger)
        for precision in ("fp32", "bf16")
    )
    assert upcast - plain == 2 * plan.batch.global_ * 8192


@pytest.mark.parametrize(("training", "loss"), [("fp32", "bf16"), ("bf16", "fp16")])
def test_a_16_bit_loss_must_have_the_dtype_of_the_logits(training, loss):
    with pytest.raises(PlanError, match=f"logits of {training} training are not {loss}"):
        Plan.from_mapping(OWN_LOOP, {"training.precision": training, PRECISION: loss})


def test_the_report_offers_the_key_unless_the_tool_computes_the_loss():
    assumption = find_assumption(simulate(OWN_LOOP), PRECISION)
    assert (assumption.alternative, assumption.fits) == ({PRECISION: "bf16"}, "yes")
    trainer = simulate(Plan.from_mapping(OWN_LOOP, {"training.tool": "hf-trainer"}))
    assert PRECISION not in {assumption.key for assumption in trainer.assumptions}


@pytest.mark.parametrize("to", ["transformers", "torchtitan"])
def test_export_refuses_a_precision_that_the_library_does_not_have(to):
    plan = Plan.from_mapping(TORCHTITAN if to == "torchtitan" else OWN_LOOP)
    plan = plan.replace(master_weights=None)
    assert export_plan(plan.replace({PRECISION: "fp32"}), to)
    with pytest.raises(PlanError, match="loss_precision"):
        export_plan(plan.replace({PRECISION: "bf16"}), to)


def test_a_job_that_needs_an_assumed_fused_loss_is_close_and_names_the_key():
    assumed, stated = simulate(COMPILED), simulate(COMPILED.replace({FUSED: True}))
    assert simulate(COMPILED.replace({FUSED: False})).fits != "yes"
    assert (assumed.fits, stated.fits) == ("close", "yes")
    data = assumed.to_json()
    assert (data["fits"], data["allocator_retry_risk"]) == ("close", False)
    assert data["memory_interval_bytes"] == stated.to_json()["memory_interval_bytes"]
    assert "if the job has one with model.fused_loss = true" in unwrap(assumed.text())
    assert simulate(COMPILED.replace(micro=1)).fits == "yes"


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({"training.tool": "trl"}, "yes"),
        ({"model.kernels": "liger"}, "yes"),
        ({"model.kernels": "compiled"}, "close"),
        ({"training.library": "unsloth"}, "yes"),
    ],
    ids=str,
)
def test_only_the_plan_or_its_tool_can_say_that_the_loss_is_fused(changes, verdict):
    assert simulate(Plan.from_mapping(OWN_LOOP, changes)).fits == verdict


def test_the_automatic_micro_batch_also_fits_with_an_unfused_loss():
    plan = COMPILED.replace(micro=None)
    result = simulate(plan)
    assert result.fits == "yes"
    assert result.plan.batch.micro < simulate(plan.replace({FUSED: True})).plan.batch.micro


def test_sweeps_give_the_same_verdicts():
    rows = scale(COMPILED, {"batch.micro": [1, 4]}).to_json()["points"]
    assert [row["fits"] for row in rows] == ["yes", "close"]


def test_search_ranks_only_layouts_that_also_fit_with_an_unfused_loss():
    keep = ["parallelism." + key for key in ("tensor", "pipeline", "context", "zero", "recompute")]
    ranked = search(COMPILED, keep=keep).ranked
    assert ranked
    assert {simulate(point.plan.replace({FUSED: False})).fits for point in ranked} == {"yes"}


def test_a_remedy_is_called_safe_only_if_it_also_fits_with_an_unfused_loss():
    plan = COMPILED.replace({"batch.global": 128, "batch.micro": 16})
    safe = [remedy for remedy in find_remedies(predict(plan)) if remedy.fits == "yes"]
    assert safe
    for remedy in safe:
        assert simulate(plan.replace({**remedy.change, FUSED: False})).fits == "yes"
