"""Billion-scale similarity search: published times, memory and invalid plans.

The times are from Faiss's benchs/README.md, on one or four Titan X GPUs. The first Deep1B time is
omitted, because it includes warm-up.
"""

import json

import pytest

from rehearsal.simulator.cli import main
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.similarity_search import (
    format_similarity_search_report,
    list_similarity_search_findings,
)
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.simulator.prediction.similarity_search.search_prediction import (
    SCAN_EFFICIENCY,
    predict_search,
)
from tests.golden.hints import REGENERATE_HINT
from tests.paths import ROOT

PLAN_PATH = ROOT / "plans" / "deep1b-4-titan-x.toml"
PROBES = (1, 2, 4, 8, 16, 32, 64, 128, 256)

# OPQ8_32,IVF262144,PQ8 on one GPU: seconds for 10,000 queries.
SIFT1B_TIMES = (0.161, 0.150, 0.153, 0.170, 0.196, 0.244, 0.353, 0.587, 1.160)
# OPQ20_80,IVF262144,PQ20 on two replicas of two GPUs: seconds for 10,000 queries.
DEEP1B_TIMES = (None, 0.103, 0.105, 0.116, 0.133, 0.168, 0.238, 0.384, 0.736)
# The same index, queried with each of its own vectors.
KNN_GRAPH_TIMES = (8390, 9206, 9741, 10830, 12532, 15923, 22774, 36717, 70617)

SIFT1B_CHANGES = {
    "dimension": 32,
    "code_bytes": 8,
    "shards": None,
    "tables": True,
    "cluster.gpus_per_node": 1,
}

# One core of a Xeon E5-2680 v2: a tenth of its data sheet rates.
CPU_CORE_DEVICE = """
name = "a-core"
memory = "64 GiB"
memory_bandwidth = "5.97 GB/s"
profile = "generic"
fabric = "qpi"

[peak]
fp32 = "44.8 GFLOP/s"

[source]
name = "xeon-e5-2680-v2.toml"
locator = "a tenth of its rates"
"""


@pytest.fixture(scope="module")
def deep1b():
    return SimilaritySearchPlan.load(PLAN_PATH)


@pytest.fixture(scope="module")
def sift1b(deep1b):
    return with_changes(deep1b, SIFT1B_CHANGES)


def with_changes(plan, changes):
    return plan.replace(
        {key if "." in key else f"similarity_search.{key}": value for key, value in changes.items()}
    )


def query_time(plan, **changes):
    return predict_search(with_changes(plan, changes)).query_time_s


def test_default_scan_rate_reproduces_the_faiss_query_time_it_was_fitted_to(sift1b):
    """The fit uses SIFT1B with 64 probes; all other times follow from the GPU's data sheet."""
    published = SIFT1B_TIMES[PROBES.index(64)] / 10_000
    assert query_time(sift1b, probes=64) == pytest.approx(published, rel=0.02)
    assert predict_search(sift1b).scan_rate == SCAN_EFFICIENCY * 336.5e9


@pytest.mark.parametrize(
    ("name", "times", "queries", "bound"),
    [
        ("sift1b", SIFT1B_TIMES, 1e4, 0.17),
        ("deep1b", DEEP1B_TIMES, 1e4, 0.13),
        ("deep1b", KNN_GRAPH_TIMES, 1e9, 0.26),
    ],
)
def test_gpu_query_times_on_a_billion_vectors_match_faiss_benchmarks(
    name, times, queries, bound, request
):
    plan = request.getfixturevalue(name)
    errors = [
        query_time(plan, probes=probes) * queries / time - 1
        for probes, time in zip(PROBES, times, strict=True)
        if time
    ]
    assert max(map(abs, errors)) < bound


def test_single_cpu_core_query_times_match_faiss_benchmarks(deep1b, tmp_path):
    """An exhaustive SIFT1M search sets the scan rate, which then predicts Deep1B.

    The last time, 3.66 ms, is also on a slide of Bordes (2016). The pass fraction of one fifth is
    what Faiss reports for another index. Runs in which most codes pass the filter are modelled
    without it.
    """
    (tmp_path / "core.toml").write_text(CPU_CORE_DEVICE, "utf-8")
    core = {"cluster.device": str(tmp_path / "core.toml"), "scan_rate": "2.13 GB/s"}
    core |= {"cluster.gpus_per_node": 1, "shards": None}
    exhaustive = {"vectors": 1e6, "dimension": 128, "code_bytes": 16}
    exhaustive |= {"cells": 1, "probes": 1}
    assert query_time(deep1b, **core, **exhaustive) == pytest.approx(7.517e-3, rel=0.01)
    core |= {"multi_index": True, "cells": 2**28, "imbalance": 200.0}
    for probes, codes, pass_fraction, published in (
        (1024, 131_072.0, None, 4.636e-3),
        (1024, 262_144.0, None, 6.194e-3),
        (512, 524_288.0, 0.2, 3.690e-3),
        (1024, 262_144.0, 0.2, 3.66e-3),
    ):
        settings = {"probes": probes, "max_codes": codes, "passing": pass_fraction}
        predicted = query_time(deep1b, **core, **settings)
        assert predicted == pytest.approx(published, rel=0.3)


def test_index_memory_counts_pq_codes_and_precomputed_lookup_tables(deep1b, sift1b):
    """Faiss's setups fit with 1.5 GiB reserved for queries, or 1 GiB on Deep1B.

    Deep1B does not fit with precomputed tables, so Faiss computes them in each search.
    """
    assert predict_search(sift1b).memory.codes == 8e9
    assert predict_search(sift1b).memory.tables == 2**18 * 8 * 256 * 4
    assert predict_search(deep1b).fits
    assert not predict_search(with_changes(deep1b, {"tables": True})).fits
    assert not predict_search(with_changes(deep1b, {"id_bytes": 8})).fits


def test_index_shards_divide_code_memory_and_replicas_divide_query_work(deep1b):
    two_shards, four_shards, one_shard = (
        predict_search(with_changes(deep1b, {"shards": shards})) for shards in (2, 4, 1)
    )
    assert [result.plan.num_replicas for result in (two_shards, four_shards, one_shard)] == [
        2,
        1,
        4,
    ]
    assert two_shards.memory.codes == 2 * four_shards.memory.codes
    assert four_shards.breakdown.cells_s == pytest.approx(
        2 * two_shards.breakdown.cells_s, rel=0.01
    )
    assert one_shard.breakdown.exchange_s == 0 < two_shards.breakdown.exchange_s


def test_slower_network_increases_query_exchange_time_but_not_scan_time(deep1b):
    hosts = {"cluster.nodes": 4, "cluster.gpus_per_node": 1}
    slow = {"cluster.network.link": "ethernet-1"}
    fast = {"cluster.network.link": "ethernet-100"}
    times = [
        predict_search(with_changes(deep1b, {**hosts, **link, "shards": 4})).breakdown
        for link in (slow, fast)
    ]
    assert times[0].exchange_s > 5 * times[1].exchange_s > 0
    assert times[0].scan_s == times[1].scan_s


def test_single_query_takes_at_least_the_time_to_read_all_centroids(deep1b):
    single_query = predict_search(with_changes(deep1b, {"batch": 1, "shards": 4}))
    assert single_query.breakdown.cells_s > 2**18 * 80 * 4 / 336.5e9


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (["probes=300000"], "300,000 probes exceed the 262,144 cells"),
        (["code_bytes=7"], "7 does not divide the dimension 80"),
        (["shards=3"], "3 shards do not divide 4 devices"),
        (["cells=1000", "multi_index=true"], "needs a square number of cells"),
        (["vectors=5"], "10 neighbours exceed the 5 vectors"),
        (["scan_rate=5"], "expected a string with a unit"),
        (["vectors="], "similarity_search.vectors"),
    ],
)
def test_invalid_similarity_search_settings_exit_with_code_2(changes, message, capsys):
    set_args = [arg for change in changes for arg in ("--set", f"similarity_search.{change}")]
    with pytest.raises(SystemExit) as exit_info:
        main([str(PLAN_PATH), *set_args])
    assert exit_info.value.code == 2
    assert message in capsys.readouterr().err


def test_keys_of_other_plan_kinds_are_rejected(deep1b):
    with pytest.raises(PlanError, match="to a different kind of plan"):
        deep1b.replace({"model.name": "gpt2"})
    with pytest.raises(PlanError, match="has no effect on a similarity search"):
        deep1b.replace({"cluster.jitter": 0.1})


def test_oom_gives_json_and_exit_code_3(capsys):
    with pytest.raises(SystemExit) as exit_info:
        main([str(PLAN_PATH), "--json", "--set", "similarity_search.shards=1"])
    assert exit_info.value.code == 3
    document = json.loads(capsys.readouterr().out)
    assert document["status"] == "out_of_memory"
    assert document["query_time_s"] * document["queries_per_s"] == pytest.approx(1)


def test_implausible_time_gets_a_warning(deep1b):
    slow = predict_search(with_changes(deep1b, {"scan_rate": "1 B/s"}))
    (warning,) = list_similarity_search_findings(slow)
    assert "is implausible" in format_similarity_search_report(slow, [warning])


def test_documented_report_matches_the_example_plan(deep1b):
    page = (PLAN_PATH.parents[1] / "docs" / "similarity-search.md").read_text("utf-8")
    excerpt = page.split("```text\n")[1].partition("```")[0]
    assert excerpt in format_similarity_search_report(predict_search(deep1b), []), REGENERATE_HINT
