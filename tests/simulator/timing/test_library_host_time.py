"""The host time of DTensor, FSDP, ZeRO-3 and checkpointing in predictions."""

import pytest

from rehearsal.simulator.analyses.search.layout_estimator import LayoutEstimator
from rehearsal.simulator.analyses.search.parallel_layout import get_layout
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.space import SearchSpace
from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_at
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model

NO_CALLS = {"software.library_host": 0.0}
TP = {"parallelism.tensor": 8}
ZERO_3 = {"parallelism.zero": 3}


def make_plan(library, changes):
    tables = {
        "model": {"name": "llama3-8b", "layers": 8, "sequence_length": 2048},
        "batch": {"global": 8, "micro": 1},
        "parallelism": {"recompute": "none"},
        "training": {"library": library},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
    for key, value in changes.items():
        table, name = key.split(".")
        tables[table][name] = value
    return resolve_plan(Plan.from_mapping(tables))


def step_time(library, changes, values=None):
    return step_time_at(make_plan(library, changes), values or {})


def block_host_time(library, changes):
    plan = make_plan(library, changes)
    passes = lower_layer(plan, plan.built_model.layers[1], plan.timing_shard_spec)
    time_items = build_cost_model(plan).items_timing
    forward, backward = (
        time_items(passes.forward, "forward"),
        time_items(passes.backward, "backward"),
    )
    return forward.host_time + backward.host_time


@pytest.mark.parametrize("library", ["hf-fsdp", "torchtitan"])
def test_eager_tp_is_much_slower_than_megatron_compiled_blocks_and_fsdp(library):
    eager = step_time(library, TP)
    assert eager > 2.5 * step_time("megatron-lm", TP)
    assert eager > 1.7 * step_time("torchtitan-compiled", TP)
    assert eager > 2.5 * step_time(library, {})


@pytest.mark.parametrize(
    ("library", "changes"),
    [
        ("torchtitan", {"model.sequence_length": 32768}),
        ("torchtitan-2026-08", {"training.cuda_graph": True}),
        ("megatron-lm", {}),
        ("maxtext", {}),
    ],
)
def test_long_kernels_cuda_graphs_and_other_frameworks_do_not_wait_for_dtensor(library, changes):
    expected = step_time(library, TP | changes, NO_CALLS)
    assert step_time(library, TP | changes) == pytest.approx(expected, rel=0.01)


def test_zero_3_hooks_every_linear_layer_of_looped_experts():
    def hook_time(changes):
        moe = {"model.name": "qwen3-30b-a3b"} | changes
        return block_host_time("deepspeed", moe | ZERO_3) - block_host_time("deepspeed", moe)

    modules, stacked = {"training.stacked_experts": False}, {"training.grouped_gemm": "loop"}
    assert hook_time(modules) / hook_time({}) == pytest.approx((10 + 3 * 128) / 10)
    assert hook_time(stacked) == pytest.approx(hook_time({}))


def test_reentrant_checkpointing_takes_less_host_time():
    reentrant, non_reentrant = (
        block_host_time(
            "hf-fsdp", {"parallelism.recompute": "full", "parallelism.recompute_stops": stops}
        )
        for stops in (False, True)
    )
    assert block_host_time("hf-fsdp", {}) < reentrant < non_reentrant


def test_a_stated_host_time_of_fsdp_replaces_the_built_in_one(tmp_path):
    path = tmp_path / "site.toml"
    path.write_text('base = "h100"\nbasis = "test"\n[constants]\nhost_sharded = "1 ms"\n')
    unsharded = block_host_time("hf-fsdp", {"parallelism.zero": 0})
    assert block_host_time("hf-fsdp", {}) > unsharded + 2e-3
    assert block_host_time("hf-fsdp", {"cluster.profile": str(path)}) == pytest.approx(unsharded)


@pytest.mark.parametrize(
    ("library", "changes"),
    [
        ("torchtitan", {}),
        ("torchtitan", {"parallelism.tensor": 2, "parallelism.recompute": "operators"}),
        ("deepspeed", ZERO_3 | {"parallelism.recompute": "full"}),
    ],
)
def test_search_estimates_a_host_bound_step_like_the_prediction(library, changes):
    small_model = {"model.name": "qwen3-0.6b", "model.layers": 16, "model.sequence_length": 256}
    plan = make_plan(library, changes | small_model | {"batch.global": 32})
    request = SearchRequest(
        resolved=plan, nodes=(1,), objective="time", pinned=frozenset(), margin=0.0, limits={}
    )
    space = SearchSpace(request, 1)
    estimate = LayoutEstimator(space)(get_layout(plan.source))
    assert estimate.time > 2 * step_time_at(plan, NO_CALLS)
    assert estimate.time == pytest.approx(step_time_at(plan, {}), rel=0.15)


def test_a_posted_zero_3_run_with_looped_experts_takes_about_166_seconds():
    model = {"model.name": "qwen3-30b-a3b", "model.layers": 48, "training.stacked_experts": False}
    job = ZERO_3 | {"batch.global": 32, "parallelism.recompute": "full"}
    assert step_time("deepspeed", model | job) == pytest.approx(166, rel=0.35)


def test_deepspeed_0_20_differs_only_in_its_attention_and_its_slower_zero_3_hooks():
    cudnn = {"training.attention_kernel": "cudnn"}
    assert step_time("deepspeed-0.20", {}) == step_time("deepspeed", cudnn)
    ratio = block_host_time("deepspeed-0.20", ZERO_3) / block_host_time("deepspeed", ZERO_3)
    assert 1.2 < ratio < 1.5
