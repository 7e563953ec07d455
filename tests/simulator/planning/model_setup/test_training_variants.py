"""Classification heads, bf16 moments, weight averages, Unsloth and CP of recurrent layers."""

import json

import pytest

from rehearsal import PlanError, export_plan, simulate
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from tests.paths import TESTS_DIR
from tests.simulator.interop.exporting.helpers import make_plan

BERT_CLASSIFIER = {
    "architectures": ["BertForSequenceClassification"],
    "model_type": "bert",
    "id2label": dict(enumerate("abcde")),
    "num_hidden_layers": 12,
    "hidden_size": 768,
    "intermediate_size": 3072,
    "num_attention_heads": 12,
    "vocab_size": 30522,
    "max_position_embeddings": 512,
}
SMALL = {"name": "llama3.2-1b", "sequence_length": 1024}
QWEN3_NEXT = {"name": "qwen3-next-80b-a3b", "layers": 4, "sequence_length": 8192}


@pytest.fixture
def classifier(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(BERT_CLASSIFIER))
    plan = make_plan("hf-ddp", {"file": str(tmp_path / "config.json")}, nodes=1)
    return plan.replace({"cluster.gpus_per_node": 1, "batch.global": 32, "batch.micro": 32})


def test_classifier_has_no_logits_over_the_vocabulary(classifier):
    language_model = classifier.replace({"model.task": "language-modeling"})

    assert classifier.build_model().parameters == 109_486_085
    assert language_model.build_model().parameters == 110_106_428
    assert simulate(classifier).memory_peak_bytes == pytest.approx(9.3 * 2**30, rel=0.05)


def test_lora_trains_the_classifier_in_full():
    lora = make_plan("hf-ddp-5", SMALL | {"lora_rank": 8})

    added = lora.replace({"model.num_labels": 3}).build_model().parameters

    assert added - lora.build_model().parameters == 3 * 2048


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"task": "language-modeling", "num_labels": 3}, "applies only to a classification task"),
        ({"num_labels": 3, "mtp_layers": 1}, "a classifier predicts no tokens"),
        ({"name": "gpt2", "kernels": "unsloth"}, "unsloth supports only Llama-like models"),
    ],
)
def test_contradictory_model_keys_are_errors(keys, message):
    with pytest.raises(PlanError, match=message):
        make_plan(None, SMALL | keys)


def test_megatron_export_refuses_a_classifier():
    with pytest.raises(PlanError, match="its classification head"):
        export_plan(make_plan("megatron-lm", SMALL | {"num_labels": 3}))


@pytest.mark.parametrize(
    ("library", "size"), [("hf-ddp", 4), ("nemo", 6 / 8), ("torchtitan-0.4", 4 / 8)]
)
def test_bf16_moments_save_four_bytes_and_half_of_megatrons_master_weight(library, size):
    plan = make_plan(library, SMALL, nodes=1)

    saved = simulate(plan).memory.optimizer
    saved -= simulate(plan.replace({"training.optimizer": "adam-bf16"})).memory.optimizer

    assert saved == pytest.approx(size * plan.build_model().parameters, rel=1e-3)


@pytest.mark.parametrize(
    ("library", "bytes_per_param"),
    [("hf-ddp", 4), ("hf-ddp-5", 2), ("nemo", 2), ("hf-fsdp", 4 / 8)],
)
def test_moving_average_is_a_copy_of_the_stored_weights(library, bytes_per_param):
    plan = make_plan(library, SMALL, nodes=1)

    without, with_ema = simulate(plan), simulate(plan.replace({"training.ema": True}))

    added = with_ema.memory.weights - without.memory.weights
    assert added == pytest.approx(bytes_per_param * plan.build_model().parameters, rel=1e-3)
    # One lerp moves three such tensors, at no more than the 3.35 TB/s of an H100.
    assert 1 < (with_ema.step_time_s - without.step_time_s) / (3 * added / 3.35e12) < 1.5


def test_torchtitan_export_has_the_moments_and_the_average():
    changes = {"training.optimizer": "adam-bf16", "training.ema": True}

    text = export_plan(make_plan("torchtitan-0.4").replace(changes))

    assert '"moment_dtype": "bfloat16"' in text
    assert '"ema": True' in text


def test_unsloth_mlp_saves_only_its_input_gate_and_up():
    model = make_plan("unsloth", SMALL | {"lora_rank": 8}).build_model()
    operators = model.layers[1].operators
    first = next(index for index, op in enumerate(operators) if op.name == "gate up")

    saved = sum(op.saved_bytes(ShardSpec(samples=1)) for op in operators[first:])

    assert saved == pytest.approx(2 * 1024 * (2048 + 2 * 8192), rel=0.01)


@pytest.mark.parametrize(("length", "is_offloaded"), [(511, False), (512, True)])
def test_unsloth_offloads_checkpoints_from_512_tokens(length, is_offloaded):
    plan = make_plan("unsloth", SMALL | {"sequence_length": length, "lora_rank": 8})

    assert plan.training.offload_activations == is_offloaded
    assert plan.training.parameter_precision == "fp32"


def context_message_sizes(library):
    plan = make_plan(library, QWEN3_NEXT, nodes=1, parallelism={"context": 4})
    assert not check_library_support(plan)
    stats, _ = simulate(plan, engine="analytical").messages
    return {(each.kind.op, each.kind.bytes) for each in stats if each.kind.axis == "context"}


def test_megatron_sends_the_projection_of_linear_attention_to_its_heads():
    sizes, tokens = context_message_sizes("nemo"), 8192 / 4

    # Q and K have 16 heads of 128, V and the gate 32, and each of those has two scalars.
    assert ("all-to-all", 2 * tokens * (96 * 128 + 2 * 32)) in sizes
    assert ("all-to-all", 2 * tokens * 32 * 128) in sizes


def test_torchtitan_all_gathers_the_state_maps_of_linear_attention():
    # 4 ranks have one contiguous chunk each, with an fp32 map for each of 32 heads.
    assert ("all-gather", 4 * 32 * (128 + 128) * 128 * 4) in context_message_sizes("torchtitan-0.4")


def test_context_parallelism_of_linear_attention_needs_whole_heads_and_a_library_that_has_it():
    with pytest.raises(PlanError, match=r"16 heads of the recurrent layers .* TP 1 x CP 32"):
        make_plan("nemo", QWEN3_NEXT, parallelism={"context": 32})

    (issue,) = check_library_support(make_plan("hf-fsdp", QWEN3_NEXT, parallelism={"context": 2}))

    assert "linear-attention" in issue.problem


def test_compiling_a_capture_saves_time_and_activations():
    file = TESTS_DIR / "oracles" / "captures" / "llama.json"
    plan = make_plan("fsdp", {"file": str(file), "sequence_length": 2048}, nodes=1)
    compiled = plan.replace({"model.kernels": "compiled"})
    without_loss = compiled.replace({"model.fused_loss": False})

    fastest, middle, slowest = map(simulate, (compiled, without_loss, plan))

    assert fastest.step_time_s < middle.step_time_s < slowest.step_time_s
    assert fastest.memory.activations < slowest.memory.activations
    assert compiled.build_model().forward_flop() == plan.build_model().forward_flop()


def test_precision_aware_adam_has_half_a_master_weight_and_copies_no_gradients():
    plan = make_plan("nemo", SMALL, nodes=1).replace(gradient_precision="bf16")
    plain, aware = (
        simulate(plan.replace(precision_aware_optimizer=x)).memory for x in (False, True)
    )
    assert aware.optimizer == pytest.approx(10 / 12 * plain.optimizer)
    assert (plain.updating, aware.updating) == pytest.approx((plain.optimizer / 3, 0))
