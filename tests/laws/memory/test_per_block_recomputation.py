"""Selecting transformer blocks by index, and the cost of recomputing only those blocks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.api import simulate
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.planning.model_setup.block_selection import parse_block_indices
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import make_small_plan

SEQ_LEN, HIDDEN = 32, 64
DTYPE_BYTES = 2  # fp16


def plan_with_rules(*rules, **options):
    """Build a small GPT plan that recomputes the blocks selected by `rules`."""
    layer_rules = [{"match": "block", "recompute": "full", **rule} for rule in rules]
    return make_small_plan(**options).replace({"parallelism.layers": layer_rules})


def selected_blocks(plan):
    """Return, for each block, whether a rule selects it by index."""
    blocks = [layer for layer in plan.build_model().layers if layer.role == "block"]
    return [bool(block.rule_indices) for block in blocks]


@given(
    st.integers(1, 12),
    st.one_of(st.none(), st.integers(-14, 14)),
    st.one_of(st.none(), st.integers(-14, 14)),
    st.one_of(st.none(), st.integers(1, 5)),
)
def test_block_slices_follow_python_semantics(num_blocks, start, end, step):
    slice_parts = ["" if bound is None else str(bound) for bound in (start, end, step)]
    assert frozenset(range(num_blocks)[start:end:step]) == parse_block_indices(
        ":".join(slice_parts), num_blocks
    )


def test_comma_separated_block_indices_select_their_union():
    assert frozenset({0, 1, 5, 7}) == parse_block_indices(" :2, 5 ,-1", 8)


def test_blocks_key_indexes_the_model_and_stage_blocks_key_indexes_each_stage():
    by_model_index = plan_with_rules({"blocks": ":3"}, layers=8, pipeline=2)
    assert selected_blocks(by_model_index) == [True] * 3 + [False] * 5
    by_stage_index = plan_with_rules({"stage_blocks": ":3"}, layers=8, pipeline=2)
    assert selected_blocks(by_stage_index) == ([True] * 3 + [False]) * 2
    by_both_indices = plan_with_rules({"stage_blocks": "::2", "blocks": "4:"}, layers=8, pipeline=2)
    assert selected_blocks(by_both_indices) == [False] * 4 + [True, False] * 2


def test_last_block_of_each_stage_is_selected_when_stages_are_uneven():
    uneven = plan_with_rules({"stage_blocks": "-1"}, layers=4, pipeline=2)
    uneven = uneven.replace({"parallelism.stages": [1, 3]})
    assert selected_blocks(uneven) == [True, False, False, True]


def test_blocks_with_the_same_rules_share_one_layer_object():
    model = plan_with_rules({"blocks": "::2"}, layers=8).build_model()
    assert len(set(model.layers)) == 1 + 2 + 1
    base_plan = make_small_plan(layers=8)
    assert base_plan.build_model().layers[1] is model.layers[2]


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_only_recomputed_blocks_repeat_their_all_reduces(engine):
    """A block has two TP all-reduces per pass; recomputation repeats the forward two.

    With L = 8 blocks, k = 3 recomputed in each of two stages and m = 4 micro-batches, the blocks
    send m (4 L + 2 · 2 k) messages of s h e bytes. Embedding and head are unchanged.
    """
    layers, k, m = 8, 3, 4
    options = {"layers": layers, "pipeline": 2, "tensor": 2, "microbatches": m}

    def all_reduce_totals(plan):
        comm_table = simulate(plan, engine=engine).ledger
        (row,) = [
            comm_row
            for comm_row in comm_table
            if (comm_row.op, comm_row.axis) == ("all-reduce", "tensor")
        ]
        return row.count, row.bytes

    no_recompute, partial_recompute = (
        all_reduce_totals(make_small_plan(**options)),
        all_reduce_totals(plan_with_rules({"stage_blocks": ":3"}, **options)),
    )
    extra_all_reduces = m * 2 * 2 * k
    assert (
        no_recompute[0] + extra_all_reduces,
        no_recompute[1] + extra_all_reduces * SEQ_LEN * HIDDEN * DTYPE_BYTES,
    ) == partial_recompute
    full_recompute = all_reduce_totals(make_small_plan(**options, recompute="full"))
    assert full_recompute == all_reduce_totals(plan_with_rules({"blocks": ":"}, **options))


def test_recomputed_blocks_save_only_their_input():
    """L - k blocks save all activations, and k blocks save their 2 s h input bytes.

    The peak is in the backward pass of the last block, which is not recomputed.
    """
    layers, k = 6, 4
    block = make_small_plan().build_model().layers[1]
    block_bytes = saved_activation_bytes(block, ShardSpec(samples=1), "none")
    freed_bytes = k * (block_bytes - DTYPE_BYTES * SEQ_LEN * HIDDEN)
    fp32_grads = {"training.gradient_precision": "fp32"}  # no copy in the optimizer
    plan = make_small_plan(layers=layers, microbatches=1)
    partial_plan = plan_with_rules({"blocks": ":4"}, layers=layers, microbatches=1)
    no_recompute, partial_recompute = (
        peak_breakdown_and_rank(build_job(freeze_plan(variant.replace(fp32_grads))))[0]
        for variant in (plan, partial_plan)
    )
    assert no_recompute.activations - freed_bytes == partial_recompute.activations


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_partial_recomputation_time_is_between_none_and_full(engine):
    large_model = {"hidden": 4096, "layers": 8, "length": 2048, "micro": 4}
    none_time = simulate(make_small_plan(**large_model), engine=engine).step_time_s
    partial_time = simulate(
        plan_with_rules({"blocks": ":2"}, **large_model), engine=engine
    ).step_time_s
    full_time = simulate(
        make_small_plan(**large_model, recompute="full"), engine=engine
    ).step_time_s
    # Two of eight blocks are recomputed, and the GPU is never launch-bound.
    assert (full_time - none_time) / 4 == pytest.approx(partial_time - none_time, rel=1e-6)


@pytest.mark.parametrize("schedule", ["1f1b", "interleaved", "zb-h1"])
def test_per_block_recompute_has_same_time_and_bytes_when_every_rank_is_simulated(schedule):
    chunks = 2 if schedule == "interleaved" else 1
    plan = plan_with_rules(
        {"stage_blocks": ":1"},
        layers=8,
        pipeline=2,
        data=2,
        schedule=schedule,
        chunks=chunks,
        overlap=True,
    )
    folded = simulate(plan)
    unfolded = simulate(plan, engine="event", is_folded=False)
    assert unfolded.step_time_s == pytest.approx(folded.step_time_s, rel=1e-9)
    assert unfolded.ledger == folded.ledger


def test_text_report_lists_the_blocks_selected_for_recomputation():
    plan = plan_with_rules({"stage_blocks": ":1", "blocks": "::2"}, layers=4, pipeline=2)
    line = "layers block (blocks ::2, blocks :1 of each stage): recompute full"
    assert line in text_report(simulate(plan))


def test_time_balancing_gives_fewer_blocks_to_a_recomputing_stage():
    large_model = {"hidden": 4096, "layers": 12, "pipeline": 2, "length": 2048, "micro": 4}
    plan = plan_with_rules({"blocks": ":6"}, **large_model)
    balanced = build_job(freeze_plan(plan.replace({"parallelism.balance": "time"})))
    blocks_per_stage = [
        sum(layer.role == "block" for layer in lowered.stage.layers) for lowered in balanced.stages
    ]
    assert blocks_per_stage[0] < blocks_per_stage[1]
