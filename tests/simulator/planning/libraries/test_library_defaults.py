"""A plan that names its library gets that library's defaults for unset keys."""

import tomllib

import pytest

from rehearsal import Plan, simulate
from rehearsal.models.operators import Elementwise
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.planning.libraries.plan_defaults import library_defaults
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.prediction.assumptions.listing import iter_library_defaults
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.timing.attention_choice import resolve_attention_kernel
from tests.golden.hints import REGENERATE_HINT
from tests.golden.library_table import (
    EIGHT_GPU_SECTIONS,
    SEQ_LEN,
    TABLE_FILE,
    format_defaults_row,
    format_prediction_row,
    library_plan,
)
from tests.paths import ROOT

PARAMETER_SERVER_LIBRARIES = {"mxnet", "tensorflow"}
PURE_DP_PLANS = ("resnet50-16gpu-ethernet", "alexnet-k20")
EXAMPLE_PLAN_NAMES = (
    *PURE_DP_PLANS,
    "llama3-405b-2048gpu",
    "llama3-8b-128gpu-fsdp",
    "mixtral-8x7b-64gpu",
)


@pytest.mark.parametrize("library", LIBRARIES)
def test_library_defaults_are_reapplied_on_load_and_not_dumped(library):
    plan = library_plan(library)

    text = plan.dump()

    dumped = tomllib.loads(text)
    for key, value in library_defaults(dict(plan)).items():
        section, name = key.split(".")
        assert getattr(getattr(plan, section), name) == value
        assert name not in dumped.get(section, {})
    assert Plan.from_mapping(dumped) == plan


def test_explicit_keys_override_library_defaults():
    model = {**EIGHT_GPU_SECTIONS["model"], "kernels": "compiled"}

    plan = library_plan("torchtitan", model=model, parallelism={"zero": 1})

    assert plan.model.kernels == "compiled"
    assert plan.parallelism.zero == 1
    assert plan.parallelism.recompute == "operators"


def test_changing_the_library_drops_the_previous_defaults():
    plan = library_plan("torchtitan")

    assert plan.replace({"training.library": "ddp"}) == library_plan("ddp")
    assert plan.replace({"training.library": None}) == Plan.from_mapping(EIGHT_GPU_SECTIONS)


@pytest.mark.parametrize(
    ("parallelism", "gather", "precision"),
    [
        ({"zero": 1}, "layer", None),
        ({"zero": 3}, "weight", "bf16"),
        ({"pipeline": 2}, "layer", None),
    ],
)
def test_deepspeed_defaults_depend_on_the_zero_stage(parallelism, gather, precision):
    plan = library_plan("deepspeed", parallelism=parallelism)

    assert plan.parallelism.gather == gather
    assert plan.training.parameter_precision == precision


def test_nemo_enables_sequence_parallelism_with_tp():
    assert not library_plan("nemo").parallelism.sequence
    assert library_plan("nemo", parallelism={"tensor": 2}).parallelism.sequence


@pytest.mark.parametrize(
    ("library", "model", "attention"),
    [
        ("nemo", "gpt3-175b", "flash"),
        ("llm-foundry", "gpt2", "flash"),
        ("ddp", "gpt2", "flash"),
        ("ddp", "bert-large", None),
        ("deepspeed", "gpt2", None),
    ],
)
def test_flash_attention_default_depends_on_library_and_model(library, model, attention):
    plan = library_plan(library, model={"name": model})

    assert plan.model.attention == attention


@pytest.mark.parametrize(("device", "attention"), [("v100", None), ("a100", "flash")])
def test_megatron_uses_flash_attention_on_gpus_that_support_it(device, attention):
    cluster = {"device": device, "gpus_per_node": 8}
    fp16 = {"precision": "fp16"}
    plan = library_plan("megatron-lm", model={"name": "gpt2"}, cluster=cluster, training=fp16)

    assert plan.model.attention == attention


@pytest.mark.parametrize(
    ("parallelism", "kernels"),
    [({}, "huggingface"), ({"tensor": 2}, "fused-norm"), ({"pipeline": 2}, "fused-norm")],
)
def test_deepspeed_uses_megatron_kernels_with_tp_or_pp(parallelism, kernels):
    assert library_plan("deepspeed", parallelism=parallelism).model.kernels == kernels


@pytest.mark.parametrize("library", ["deepspeed", "hf-ddp", "megatron-lm"])
def test_gaudi_uses_compiled_kernels_under_every_library(library):
    cluster = {"device": "gaudi2", "gpus_per_node": 8}

    assert library_plan(library, cluster=cluster).model.kernels == "compiled"


def test_megatron_overlaps_sends_in_the_interleaved_schedule():
    parallelism = {"pipeline": 4, "schedule": "interleaved", "virtual_stages": 2}

    assert library_plan("megatron-lm", parallelism=parallelism).parallelism.overlap_sends
    assert not library_plan("megatron-lm", parallelism={"pipeline": 4}).parallelism.overlap_sends


def test_nemo_performance_enables_async_tp_but_plain_nemo_does_not():
    parallelism = {"tensor": 2}

    assert library_plan("nemo-performance", parallelism=parallelism).parallelism.async_tensor
    assert not library_plan("nemo", parallelism=parallelism).parallelism.async_tensor


@pytest.mark.parametrize(
    ("library", "device", "kernel"),
    [
        ("nemo", "h200", "cudnn"),
        ("nemo", "a100", "flash-2"),
        ("llm-foundry", "a100", "flash-1"),
        ("fsdp", "h100", "cudnn"),
        ("deepspeed", "h100", "flash-2"),
        ("torchtitan", "b200", "cudnn"),
    ],
)
def test_default_attention_kernel_depends_on_library_and_gpu(library, device, kernel):
    plan = library_plan(library, cluster={"device": device, "gpus_per_node": 8})
    job = partition_plan(freeze_plan(plan))

    assert resolve_attention_kernel(plan, job.model, job.cluster.device, job.profile) == kernel


@pytest.mark.parametrize(("nodes", "size"), [(1, 160e6), (32, 1024e6)])
def test_megatron_bucket_size_grows_with_the_dp_size(nodes, size):
    cluster = {"device": "h100", "gpus_per_node": 8, "nodes": nodes}
    plan = library_plan("nemo", cluster=cluster, batch={"global": 256, "micro": 1})

    assert plan.synchronization.bucket == size


@pytest.mark.parametrize("device", ["a100", "h100"])
def test_deepspeed_zero3_has_over_three_times_the_host_overhead_of_zero2(device):
    cluster = {"device": device, "gpus_per_node": 4}
    zero2, zero3 = (
        partition_plan(
            freeze_plan(library_plan("deepspeed", parallelism={"zero": stage}, cluster=cluster))
        )
        for stage in (2, 3)
    )

    def host_time(job):
        return job.cost_model.sequence_timing(job.stages[0].sequences["F"]).host_time

    assert host_time(zero3) > 3 * host_time(zero2)


@pytest.mark.parametrize(("model", "prefetch"), [("llama2-7b", 1), ("gpt3-175b", 0)])
def test_deepspeed_zero3_prefetches_only_small_weights(model, prefetch):
    plan = library_plan("deepspeed", model={"name": model}, parallelism={"zero": 3})

    assert plan.parallelism.prefetch == prefetch


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("name", EXAMPLE_PLAN_NAMES)
def test_example_plans_accept_every_library_except_parameter_servers_with_sharding(name, library):
    plan = Plan.load(ROOT / "plans" / f"{name}.toml")
    if library in PARAMETER_SERVER_LIBRARIES and name not in PURE_DP_PLANS:
        with pytest.raises(PlanError, match=f'library = "{library}" sets'):
            plan.replace({"training.library": library})
    else:
        assert list(iter_library_defaults(plan.replace({"training.library": library})))


@pytest.mark.parametrize("library", LIBRARIES)
def test_defaults_of_each_library_match_the_golden_table(library):
    assert format_defaults_row(library) in TABLE_FILE.read_text("utf-8"), REGENERATE_HINT


def test_defaults_that_the_library_sets_are_assumptions():
    descriptions = [each.description for each in iter_library_defaults(library_plan("ddp"))]

    assert 'synchronization.bucket = "26.2 MB", from library = "ddp"' in descriptions
    assert list(iter_library_defaults(Plan.from_mapping(EIGHT_GPU_SECTIONS))) == []


@pytest.mark.parametrize(
    ("library", "zero", "replicated_bytes", "sharded_bytes"),
    [
        ("megatron-lm", None, 2 + 4 + 12, 0),
        ("megatron-recipe", None, 2 + 2, 12 + 4),
        ("megatron-bridge", None, 2 + 4, 12),
        ("deepspeed", 1, 2 + 2, 12),  # it frees the gradients before it flattens its own
        ("deepspeed", 2, 2, 2 + 12 + 2 + 4),
        ("deepspeed", 3, 0, 2 + 2 + 12 + 2 + 4),
        ("ddp", None, 4 + 2 + 4 + 4 + 8 + 4, 0),  # foreach Adam has a temporary
        ("fsdp", None, 0, 4 + 4 + 8),
        ("torchtitan", None, 0, 4 + 4 + 8),
        ("hf-ddp", None, 4 + 2 + 4 + 4 + 8, 0),
        ("hf-ddp-5", None, 2 + 2 + 2 + 4, 0),
        ("llm-foundry", None, 0, 4 + 4 + 8),
        ("maxtext", None, 0, 4 + 4 + 8),
        ("internevo", None, 2 + 2, 12 + 2 + 4),
        ("nanotron", None, 2 + 4 + 2 + 12, 0),
        ("fms-fsdp", None, 0, 4 + 4 + 8),
        ("horovod", None, 4 + 4 + 8 + 4, 0),
        ("tensorflow", None, 4 + 4, 0),
    ],
)
def test_model_state_bytes_match_each_library(library, zero, replicated_bytes, sharded_bytes):
    parallelism = {} if zero is None else {"zero": zero}
    plan = library_plan(library, parallelism=parallelism)

    states = simulate(plan).memory.states

    expected = (replicated_bytes + sharded_bytes / 8) * plan.build_model().parameters
    assert states == pytest.approx(expected, abs=0.1 * 2**30)


def test_deepspeed_pipeline_keeps_two_copies_of_gradients():
    memory = simulate(library_plan("deepspeed", parallelism={"pipeline": 2})).memory

    assert memory.gradients / memory.weights == pytest.approx((2 + 4) / 2)


@pytest.mark.parametrize(
    ("library", "hidden", "kv", "ffn"),
    [("megatron-lm", 12, 4, 6), ("hf-fsdp", 20, 4, 8), ("hf-ddp", 30, 4, 8)],
)
def test_saved_activations_match_each_librarys_kernels(library, hidden, kv, ffn):
    # Bytes per token, measured on small Llamas with transformers 5.27 and torch 2.13.
    plan = library_plan(library)
    block = plan.build_model().layers[1]

    saved_bytes = saved_activation_bytes(block, freeze_plan(plan).shard_spec, "none")

    bytes_per_token = hidden * 4096 + kv * 1024 + ffn * 14336
    assert saved_bytes / SEQ_LEN == pytest.approx(bytes_per_token, rel=0.1)


def test_unfused_kernels_access_more_memory_than_fused_ones():
    # The forward pass adds 32 h per norm, 16 per RoPE feature and 4 per gate feature.
    def elementwise_bytes(library):
        block = library_plan(library).build_model().layers[1]
        elementwise_ops = (
            operator for operator in block.operators if isinstance(operator, Elementwise)
        )
        return sum(operator.forward_bytes for operator in elementwise_ops) / SEQ_LEN

    extra_bytes = elementwise_bytes("hf-fsdp") - elementwise_bytes("megatron-lm")

    assert extra_bytes == pytest.approx(64 * 4096 + 16 * (4096 + 1024) + 4 * 14336, rel=0.1)


def test_megatron_lm_exposes_the_whole_gradient_all_reduce_time():
    result = simulate(library_plan("megatron-lm"))

    # A ring sends 2 (d - 1) / d of the fp32 gradients, at 450 GB/s.
    expected = 2 * 7 / 8 * 4 * library_plan("ddp").build_model().parameters / 450e9
    exposed = result.breakdown.exposed_communication_s
    assert exposed == pytest.approx(expected, rel=0.1)


@pytest.mark.parametrize("library", LIBRARIES)
def test_memory_and_step_time_of_each_library_match_the_golden_table(library):
    assert format_prediction_row(library) in TABLE_FILE.read_text("utf-8"), REGENERATE_HINT


def test_bert_under_autocast_matches_the_measured_memory():
    # FlagPerf, training/nvidia/bert_hf-pytorch/README.md @1b5a030: 36.1 of 40.0 GiB.
    # It ran PyTorch 1.13, whose zero_grad keeps the gradients and which has no SDPA.
    plan = Plan.from_mapping(
        {
            "model": {"name": "bert-large", "attention": "materialized"},
            "batch": {"global": 160, "micro": 20},
            "training": {"library": "hf-ddp", "precision": "fp16", "set_to_none": False},
            "cluster": {"device": "a100-sxm4-40gb", "gpus_per_node": 8},
        }
    )

    memory = simulate(plan).memory.total

    assert memory / 2**30 == pytest.approx(36.1, rel=0.03)
