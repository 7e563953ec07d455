"""Which routed experts QLoRA quantizes, and how PEFT adapts them."""

import pytest

from rehearsal import Plan, import_plan, simulate
from rehearsal.models.experts.moe import ExpertLinear, MergedAdapterMatrix
from rehearsal.models.fine_tuning.quantization import find_dequantization

GIB = 2**30
MIXTRAL = Plan.from_mapping(
    {
        "model": {
            "name": "mixtral-8x7b",
            "sequence_length": 4096,
            "lora_rank": 32,
            "lora_targets": "attention",
            "lora_dropout": 0.05,
            "quantization": "nf4",
        },
        "batch": {"micro": 1, "global": 4},
        "parallelism": {"zero": 2, "recompute": "full"},
        "training": {"library": "deepspeed-0.20", "tool": "axolotl"},
        "cluster": {"device": "l40s", "gpus_per_node": 2},
    }
)
DDP = {"parallelism.zero": 0, "training.tool": None}
AXOLOTL_JOB = """
base_model: mistralai/Mixtral-8x7B-v0.1
adapter: qlora
load_in_4bit: true
lora_r: 8
sequence_len: 1024
"""


def has_quantized_experts(plan):
    return find_dequantization(plan.build_model(), ExpertLinear) is not None


def test_qlora_of_mixtral_is_oom_as_on_the_mock_gpu():
    result = simulate(MIXTRAL, engine="analytical")

    assert result.fits == "no"
    assert result.memory.allocated == pytest.approx(89.0 * GIB, rel=0.01)
    assert "the routed experts stay in 16 bits" in str(result.notes)
    assert "quantize_moe_experts: true" in result.text()


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        *(({"training.tool": tool}, False) for tool in ("trl", "llama-factory", "ms-swift", None)),
        ({"model.quantization": "int8"}, False),
        ({"training.library": "hf-fsdp"}, False),
        ({**DDP, "training.library": "hf-ddp-5"}, False),
        ({"training.tool": "torchtune", "training.library": None, "parallelism.zero": 3}, False),
        ({"model.quantize_moe_experts": True}, True),
        ({"training.stacked_experts": False}, True),
        ({**DDP, "training.library": "hf-ddp"}, True),
        ({**DDP, "training.library": "hf-ddp", "model.name": "gpt-oss-20b"}, False),
        ({**DDP, "training.library": "unsloth"}, True),
        *(({"model.quantization": name}, True) for name in ("int4", "fp8", "mxfp4")),
    ],
    ids=str,
)
def test_bitsandbytes_skips_stacked_experts_unless_the_tool_converts_them(changes, expected):
    assert has_quantized_experts(MIXTRAL.replace(changes)) == expected


@pytest.mark.parametrize("is_converted", [False, True])
def test_import_reads_axolotls_option(tmp_path, is_converted):
    path = tmp_path / "job.yml"
    path.write_text(f"{AXOLOTL_JOB}quantize_moe_experts: {is_converted}")

    assert has_quantized_experts(import_plan(path).plan) == is_converted


def test_advice_offers_no_quantization_that_leaves_the_experts_out():
    plan = MIXTRAL.replace({"training.tool": "llama-factory", "model.quantization": None})

    assert "quantiz" not in simulate(plan, engine="analytical").text()


def test_plan_without_a_library_says_that_it_assumes_quantized_experts():
    plan = MIXTRAL.replace({"training.tool": None, "training.library": None})

    assert "with model.quantize_experts = false" in simulate(plan, engine="analytical").text()


@pytest.mark.parametrize("is_stacked", [False, True])
def test_peft_merges_adapters_into_stacks_even_by_the_names_of_modules(is_stacked):
    changes = {"model.lora_targets": ["w1", "w2", "w3"], "training.stacked_experts": is_stacked}

    operators = MIXTRAL.replace(changes).build_model().first_block.operators

    assert any(isinstance(op, MergedAdapterMatrix) for op in operators) == is_stacked
