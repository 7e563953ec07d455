"""The communication report of a prediction: message counts, exposed times, algorithms."""

import json
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.network import traffic
from rehearsal.simulator.output.reporting.communication_table import format_communication_table
from rehearsal.simulator.prediction.results.message_stats import mean_message_count
from rehearsal.simulator.timing.algorithm_selection import select_algorithm
from tests.samples.small_plans import make_networked_plan, make_small_plan, random_plans
from tests.simulator.reports import explained_report

LARGE_MODEL_OPTIONS = {"hidden": 512, "data": 8}
AUTO_ALGORITHM = {"algorithm": "auto"}
TP_DP_PP = {"tensor": 2, "data": 2, "pipeline": 2}


def message_rows(result):
    rows, _ = result.messages
    return rows


def message_kinds(result):
    return {row.kind for row in message_rows(result)}


# -- figures ---------------------------------------------------------------------------


def assert_exposed_times_add_up(result):
    rows, overlap_slowdown = result.messages
    total = sum(row.exposed_s for row in rows) + overlap_slowdown
    expected = result.breakdown.exposed_communication_s
    assert expected == pytest.approx(total, rel=1e-9, abs=1e-9 * result.step_time_s)


@given(random_plans(), st.sampled_from(["analytical", "event"]))
@settings(derandomize=True, deadline=None, max_examples=40)
def test_exposed_times_of_all_messages_sum_to_the_exposed_communication_time(small_plan, engine):
    assert_exposed_times_add_up(simulate(small_plan, engine=engine))


@pytest.mark.parametrize("topology", ["ring", "star"])
@pytest.mark.parametrize("overlap", [False, True])
def test_exposed_message_times_sum_to_the_total_on_a_ring_or_star_topology(topology, overlap):
    options = {**TP_DP_PP, "sequence": True, "overlap": overlap, "overlap_tensor": overlap}
    assert_exposed_times_add_up(simulate(make_networked_plan(topology, **options)))


@pytest.mark.parametrize(
    "name", ["mixtral-8x7b-64gpu", "llama3-8b-128gpu-fsdp", "alexnet-8k20-hybrid"]
)
def test_exposed_message_times_sum_to_the_total_for_moe_fsdp_and_hybrid_plans(name):
    assert_exposed_times_add_up(simulate(f"plans/{name}.toml"))


def test_overlap_slowdown_appears_only_with_overlap():
    fsdp = simulate("plans/llama3-8b-128gpu-fsdp.toml")
    assert fsdp.messages[1] > 0
    assert "overlap slowdown" in explained_report(fsdp)
    assert simulate(make_small_plan(data=2)).messages[1] == 0


def test_message_counts_are_per_device():
    """Count for 2 stages of 3 blocks, 5 micro-batches and TP 2.

    Each block all-reduces after attention and after its MLP, forward and backward: 4 x 3 x 5 times.
    The first stage adds the embedding and the last the head's input gradient, giving 65 each. Each
    stage sends each micro-batch once, in shards that the next stage all-gathers.
    """
    small_plan = make_small_plan(**TP_DP_PP, layers=6, microbatches=5)
    activation_bytes = 2.0 * 64 * 32  # of fp16, micro-batch 1 [B]
    count_by_name = {
        row.kind.name: row.count
        for row in message_rows(simulate(small_plan))
        if row.kind.axis == "pipeline" or row.kind.bytes == activation_bytes
    }
    tp_counts = {"all-reduce": 65, "all-gather": 5}
    assert count_by_name == {**tp_counts, "send F": 5, "send B": 5}


def test_report_counts_one_dp_all_reduce_per_device_across_pipeline_stages():
    """Each of 3 stages all-reduces once; the outer two have more gradients."""
    result = simulate(make_small_plan(pipeline=3, data=2, layers=6, overlap=False))
    rows = [row for row in message_rows(result) if row.kind.axis == "data"]
    assert len(rows) > 1
    assert [1.0] * len(rows) == [row.count for row in rows]
    assert mean_message_count(rows) == 1
    (line,) = (
        text_line
        for text_line in format_communication_table(result).splitlines()
        if " DP 2 " in text_line
    )
    assert line.split()[:4] == ["all-reduce", "DP", "2", "1"]


def test_non_overlapped_message_is_fully_exposed():
    rows = message_rows(simulate(make_small_plan(tensor=2)))
    for row in rows:
        if row.kind.axis == "tensor":
            assert row.exposed_s == row.alone_s > 0


@pytest.mark.parametrize("overlap", [True, False])
def test_message_statistics_are_equal_for_representative_and_all_ranks(overlap):
    """With overlap, exposed time depends on whether each message is its own op."""
    small_plan = make_small_plan(**TP_DP_PP, overlap_tensor=overlap)

    def stats_by_kind(result):
        return {
            row.kind: (row.count, row.alone_s, 0 if overlap else row.exposed_s)
            for row in message_rows(result)
        }

    representative_stats, all_rank_stats = (
        stats_by_kind(simulate(small_plan)),
        stats_by_kind(simulate(small_plan, is_folded=False)),
    )
    assert set(representative_stats) == set(all_rank_stats)
    for kind, stats in representative_stats.items():
        assert all_rank_stats[kind] == pytest.approx(stats, rel=1e-9, abs=1e-15)


# -- algorithms ------------------------------------------------------------------------


def test_report_names_the_algorithm_that_auto_selects_without_a_topology():
    result = simulate(make_networked_plan("switch", **LARGE_MODEL_OPTIONS, **AUTO_ALGORITHM))
    (kind,) = message_kinds(result)
    assert (kind.op, kind.axis, kind.ranks) == ("all-reduce", "data", 8)
    assert ("all-reduce", kind.algorithm) in COLLECTIVE_ALGORITHMS
    assert f"{kind.algorithm}, simple" in explained_report(result)


def test_reported_algorithm_is_the_one_that_was_timed():
    result = simulate(
        make_networked_plan("switch", **LARGE_MODEL_OPTIONS, **AUTO_ALGORITHM, tensor=2)
    )
    job = result.job
    kinds = {(kind.bytes, kind.algorithm) for kind in message_kinds(result)}
    for sequence, timing in job.timings.items():
        if len(sequence.items) == 1 and getattr(sequence.items[0], "axis", "") == "data":
            (message,) = sequence.items
            estimate = select_algorithm(
                message.pattern,
                message.num_bytes,
                job.cost_model.comm_group(message),
                job.cost_model.allowed_algorithms(message),
            )
            assert estimate.time == timing.device_time
            assert (message.num_bytes, estimate.algorithm) in kinds


@pytest.mark.parametrize("topology", ["switch", "ring"])
def test_json_lists_each_distinct_message_once_with_count_and_times(topology):
    data = simulate(make_networked_plan(topology, **TP_DP_PP, sequence=True)).to_json()
    rows = json.loads(json.dumps(data, allow_nan=False))["messages"]
    figure_keys = {"count", "alone_s", "exposed_s"}
    identity_keys = {"name", "op", "axis", "bytes", "ranks", "algorithm", "protocol"}
    assert all(set(row) == identity_keys | figure_keys for row in rows)
    kinds = Counter(tuple(row[key] for key in identity_keys) for row in rows)
    assert set(kinds.values()) == {1}
    comm_table = {(row["op"], row["axis"]) for row in data["ledger"]}
    assert comm_table == {(row["op"], row["axis"]) for row in rows}


def test_report_omits_an_explicit_algorithm_unless_the_plan_has_a_topology():
    assert "ring, simple" not in explained_report(
        simulate(make_networked_plan("switch", **LARGE_MODEL_OPTIONS))
    )
    assert "ring, simple" in explained_report(
        simulate(make_networked_plan("ring", **LARGE_MODEL_OPTIONS))
    )


def test_communication_report_is_empty_for_a_single_device():
    assert not format_communication_table(
        simulate(make_networked_plan("switch", data=1, nodes=1, **AUTO_ALGORITHM))
    )


def test_report_merges_message_sizes_with_the_same_algorithm_into_one_line():
    options = {"data": 4, "layers": 4, "hidden": 128, "bucket": "400 kB"}
    result = simulate(make_networked_plan("switch", **options, **AUTO_ALGORITHM, overlap=True))
    kinds = message_kinds(result)
    kinds_without_size = {kind._replace(bytes=0.0) for kind in kinds}
    assert len(kinds) > len(kinds_without_size)
    assert format_communication_table(result).count("DP 4") == len(kinds_without_size)


def test_long_communication_report_is_cut_to_12_lines_with_a_summary():
    result = simulate("plans/mixtral-8x7b-64gpu.toml")
    lines = format_communication_table(result).splitlines()
    assert len(lines) <= 12
    assert lines[-1].startswith("    and ")
    assert lines[-1].endswith(" exposed")


@pytest.mark.parametrize("engine", ["event", "analytical"])
def test_report_marks_collectives_above_the_message_limit_as_approximate(monkeypatch, engine):
    small_plan = make_networked_plan("ring", data=6, hidden=64, algorithm="tree")
    assert simulate(small_plan).to_json()["network"]["approximate"] == []
    monkeypatch.setattr(traffic, "MAX_EXPANDED_MESSAGES", 1)
    result = simulate(small_plan, engine=engine)
    (text,) = result.to_json()["network"]["approximate"]
    assert "10 messages" in text
    assert f"approximate: {text}" in explained_report(result)
