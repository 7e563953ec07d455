"""Each kind of block gets the attention kernel that its library selects."""

import pytest

from rehearsal import Plan, PlanError, export_plan, simulate
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.kernel_classes import kernel_class_times
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.timing.attention_choice import (
    find_fallback_kernels,
    resolve_attention_kernel,
)
from rehearsal.simulator.timing.kernel_times.attention import fused_attention_time

TABLES = {
    "batch": {"global": 8, "micro": 1},
    "parallelism": {"recompute": "full"},
    "training": {"library": "hf-fsdp", "master_weights": False},
    "cluster": {"device": "h100", "gpus_per_node": 8},
}
GEMMA_4 = Plan.from_mapping({**TABLES, "model": {"name": "gemma4-31b", "sequence_length": 4096}})
PADDED = Plan.from_mapping(
    {**TABLES, "model": {"name": "llama3.2-3b", "sequence_length": 8192, "attention": "masked"}}
)
KERNEL = "training.attention_kernel"


def list_kernels(plan):
    """Return a plan's kernel, and the kernels of other heads by their size."""
    resolved = resolve_plan(plan)
    device = resolved.built_cluster.device
    fallbacks = find_fallback_kernels(plan, resolved.built_model, device, resolved.profile)
    others = {call.head_dim: kernel for call, kernel in fallbacks}
    return resolve_attention_kernel(plan, resolved.built_model, device, resolved.profile), others


def count_masked_blocks(plan):
    operators = (op for layer in plan.build_model().layers for op in layer.operators)
    return sum(op.masked_fraction for op in operators if isinstance(op, FlashAttention))


@pytest.mark.parametrize(
    ("changes", "num_masked"),
    [
        ({}, 50),
        ({KERNEL: "cudnn"}, 50),
        ({"training.library": "deepspeed", "training.master_weights": None}, 50),
        ({"model.sequence_length": 512}, 0),
        ({KERNEL: "flash-2"}, 0),
    ],
)
def test_only_the_sliding_layers_of_gemma_4_get_a_mask(changes, num_masked):
    assert count_masked_blocks(GEMMA_4.replace(changes)) == num_masked


def test_gemma_4_is_near_its_published_step():
    # NVIDIA-NeMo/Automodel, pull request 2436. Its cuDNN may not yet have taken heads of 256.
    low, high = simulate(GEMMA_4, engine="analytical").interval_s
    older = simulate(GEMMA_4.replace({KERNEL: "efficient"}), engine="analytical")
    assert low < 4.64 < high
    assert older.step_time_s == pytest.approx(4.64, rel=0.1)


@pytest.mark.parametrize(
    ("changes", "kernel", "others"),
    [
        ({}, "cudnn", {512: "efficient"}),
        ({"cluster.device": "a100"}, "flash-2", {512: "efficient"}),
        ({"cluster.device": "mi300x", KERNEL: "flash-2"}, "ck", {512: "triton"}),
        ({"cluster.device": "mi300x"}, "triton", {}),
        ({"model.name": "deepseek-v3"}, "cudnn", {}),
        ({"model.name": "deepseek-v3", "cluster.device": "a100"}, "flash-2", {192: "efficient"}),
        # Transformers pads the values for FlashAttention's own package.
        ({"model.name": "deepseek-v3", KERNEL: "flash-2"}, "flash-2", {}),
        ({"model.name": "gpt2", "model.sequence_length": 1024}, "flash-2", {}),  # it has dropout
    ],
)
def test_heads_that_a_kernel_does_not_take_get_another(changes, kernel, others):
    assert list_kernels(GEMMA_4.replace(changes)) == (kernel, others)


def test_fallback_takes_the_time_of_that_kernel():
    def attention_time(kernel):
        changes = {"model.name": "deepseek-v3", "cluster.device": "a100", KERNEL: kernel}
        return kernel_class_times(build_job(resolve_plan(GEMMA_4.replace(changes))))["attention"]

    assert attention_time("sdpa") == pytest.approx(attention_time("efficient"))
    assert attention_time("sdpa") > 1.5 * attention_time("flash-2")


@pytest.mark.parametrize(
    ("device", "forward_ms", "backward_ms"),
    [("l20", 37.5, 191), ("h20", 35.5, 208), ("h200", 16.8, 131), ("b200", 12.8, 113)],
)
def test_wide_heads_reproduce_the_timings_that_they_are_fitted_to(device, forward_ms, backward_ms):
    job = build_job(resolve_plan(GEMMA_4.replace({"cluster.device": device})))
    attention = FlashAttention("attention", 32, 8192, 512, is_causal=True)
    shard = ShardSpec(samples=1)
    kernels = (*attention.forward(shard), *attention.backward_input(shard))
    rates = job.cost_model.device_rates
    times = [1e3 * fused_attention_time(kernel, kernel.attention, rates) for kernel in kernels]
    assert times == pytest.approx([forward_ms, backward_ms], rel=0.15)


@pytest.mark.parametrize(
    ("changes", "fails"),
    [
        ({KERNEL: "flash-2"}, True),
        ({KERNEL: "flash-3"}, True),
        ({"training.library": "megatron-bridge"}, True),
        ({}, False),
        ({KERNEL: "cudnn"}, False),
        ({"training.library": "unsloth"}, False),
        ({KERNEL: "flash-2", "model.name": "gemma3-27b"}, False),
    ],
)
def test_kernel_that_cannot_run_a_head_fails_at_launch(changes, fails):
    result = simulate(GEMMA_4.replace(changes), engine="analytical")
    assert ("head size of 256, but some layers have 512" in str(result.launch_problems)) == fails
    assert (result.status == "cannot_launch") == fails


def test_type_without_flash_attention_keeps_its_masks_and_gets_a_warning():
    plan = GEMMA_4.replace({"model.name": "deepseek-v3.2", "model.layers": 4, KERNEL: "flash-2"})
    assert count_masked_blocks(plan) == 4
    assert "Transformers has no FlashAttention" in simulate(plan, engine="analytical").text()


@pytest.mark.parametrize(
    ("name", "is_advised"), [("deepseek-v4-flash", False), ("gpt-oss-20b", True)]
)
def test_oom_advice_has_flash_attention_only_where_transformers_does(name, is_advised):
    changes = {"model.name": name, "model.layers": 2, "model.sequence_length": 16384}
    remedies = simulate(GEMMA_4.replace(changes), engine="analytical").to_json()["remedies"]
    assert any("model.attention" in remedy["change"] for remedy in remedies) == is_advised


@pytest.mark.parametrize(("name", "is_refused"), [("gemma3-27b", True), ("llama3-8b", False)])
def test_context_parallelism_cannot_avoid_the_mask_of_a_window(name, is_refused):
    plan = GEMMA_4.replace({"model.name": name, "parallelism.context": 2})
    assert (
        any("sliding-window" in each.problem for each in check_library_support(plan)) == is_refused
    )


def test_export_refuses_a_kernel_that_cannot_run_a_head():
    with pytest.raises(PlanError, match=r'stops at a head size of 256.*use "sdpa"'):
        export_plan(GEMMA_4.replace({KERNEL: "flash-2"}), "transformers")


@pytest.mark.parametrize("library", ["hf-ddp-5", "hf-fsdp", "deepspeed-0.20", "torchtitan-0.2.2"])
@pytest.mark.parametrize("written", [None, "sdpa"])
def test_libraries_of_a_recent_pytorch_get_cudnn_on_hopper(library, written):
    changes = {"training.library": library, "training.master_weights": None, KERNEL: written}
    assert list_kernels(PADDED.replace(changes)) == ("cudnn", {})


@pytest.mark.parametrize(
    ("changes", "alternative"),
    [
        ({"training.library": "torchtitan"}, "cudnn"),
        ({"training.library": "deepspeed", "training.master_weights": None}, "cudnn"),
        ({}, "efficient"),
        ({KERNEL: "sdpa"}, "efficient"),
    ],
)
def test_report_gives_the_effect_of_another_release_of_sdpa(changes, alternative):
    text = simulate(PADDED.replace(changes), engine="analytical").text(explain=True)
    assert f'with {KERNEL} = "{alternative}": time' in text
