"""Searches among a billion vectors: published times, what is held, what is refused.

Times are those that Faiss prints in benchs/README.md, of one Titan X or four; the first
call for a cell of Deep1B, which warms up, is left out.
"""

import json
from pathlib import Path

import pytest

from rehearsal.simulator.cli import main
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.similarity_search import search_report
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.simulator.prediction.similarity_search.result import SCANNED, predict_search

PATH = Path(__file__).parents[2] / "plans" / "deep1b-4-titan-x.toml"
PROBES = (1, 2, 4, 8, 16, 32, 64, 128, 256)

# OPQ8_32,IVF262144,PQ8 on one GPU: seconds for 10,000 queries.
SIFT1B = (0.161, 0.150, 0.153, 0.170, 0.196, 0.244, 0.353, 0.587, 1.160)
# OPQ20_80,IVF262144,PQ20 on two copies of two GPUs, the same.
DEEP1B = (None, 0.103, 0.105, 0.116, 0.133, 0.168, 0.238, 0.384, 0.736)
# The same index, asked for the neighbours of each of its vectors.
GRAPH = (8390, 9206, 9741, 10830, 12532, 15923, 22774, 36717, 70617)

SIFT1B_PLAN = {
    "dimension": 32,
    "code_bytes": 8,
    "shards": None,
    "tables": True,
    "cluster.devices_per_node": 1,
}

# One core of a Xeon E5-2680 v2: a tenth of its sheet.
CORE = """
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
    return SimilaritySearchPlan.load(PATH)


@pytest.fixture(scope="module")
def sift1b(deep1b):
    return changed(deep1b, SIFT1B_PLAN)


def changed(plan, changes):
    return plan.replace(
        {key if "." in key else f"similarity_search.{key}": value for key, value in changes.items()}
    )


def query_time(plan, **changes):
    return predict_search(changed(plan, changes)).query_time_s


def test_one_row_sets_the_rate(sift1b):
    """That of SIFT1B with 64 probes: all others follow from it and the data sheet."""
    published = SIFT1B[PROBES.index(64)] / 10_000
    assert query_time(sift1b, probes=64) == pytest.approx(published, rel=0.02)
    assert predict_search(sift1b).scan_rate == SCANNED * 336.5e9


@pytest.mark.parametrize(
    ("name", "times", "queries", "bound"),
    [("sift1b", SIFT1B, 1e4, 0.17), ("deep1b", DEEP1B, 1e4, 0.13), ("deep1b", GRAPH, 1e9, 0.26)],
)
def test_published_times_of_a_billion_vectors(name, times, queries, bound, request):
    plan = request.getfixturevalue(name)
    errors = [
        query_time(plan, probes=probes) * queries / time - 1
        for probes, time in zip(PROBES, times, strict=True)
        if time
    ]
    assert max(map(abs, errors)) < bound


def test_published_times_on_one_core(deep1b, tmp_path):
    """All vectors of SIFT1M set the rate; Deep1B, with other settings, follows.

    Of the last, 3.66 ms are also on a slide of Bordes (2016). That a fifth of the codes
    pass is what Faiss names for another index; where most pass, none are compared.
    """
    (tmp_path / "core.toml").write_text(CORE, "utf-8")
    core = {"cluster.device": str(tmp_path / "core.toml"), "scan_rate": "2.13 GB/s"}
    core |= {"cluster.devices_per_node": 1, "shards": None}
    every = {"vectors": 1e6, "dimension": 128, "code_bytes": 16}
    every |= {"cells": 1, "probes": 1}
    assert query_time(deep1b, **core, **every) == pytest.approx(7.517e-3, rel=0.01)
    core |= {"multi_index": True, "cells": 2**28, "imbalance": 200.0}
    for probes, codes, passing, published in (
        (1024, 131_072.0, None, 4.636e-3),
        (1024, 262_144.0, None, 6.194e-3),
        (512, 524_288.0, 0.2, 3.690e-3),
        (1024, 262_144.0, 0.2, 3.66e-3),
    ):
        settings = {"probes": probes, "max_codes": codes, "passing": passing}
        predicted = query_time(deep1b, **core, **settings)
        assert predicted == pytest.approx(published, rel=0.3)


def test_memory_is_that_of_codes_and_tables(deep1b, sift1b):
    """Faiss's own fit where a device keeps 1.5 GiB free for queries, 1 GiB on Deep1B.

    Deep1B with tables does not, which is why Faiss computes them in each search.
    """
    assert predict_search(sift1b).memory.codes == 8e9
    assert predict_search(sift1b).memory.tables == 2**18 * 8 * 256 * 4
    assert predict_search(deep1b).fits
    assert not predict_search(changed(deep1b, {"tables": True})).fits
    assert not predict_search(changed(deep1b, {"id_bytes": 8})).fits


def test_shards_divide_codes_and_copies_divide_queries(deep1b):
    two, four, one = (predict_search(changed(deep1b, {"shards": shards})) for shards in (2, 4, 1))
    assert [result.plan.copies for result in (two, four, one)] == [2, 1, 4]
    assert two.memory.codes == 2 * four.memory.codes
    assert four.parts.cells_s == pytest.approx(2 * two.parts.cells_s, rel=0.01)
    assert one.parts.exchange_s == 0 < two.parts.exchange_s


def test_hosts_send_queries_over_their_network(deep1b):
    hosts = {"cluster.nodes": 4, "cluster.devices_per_node": 1}
    slow = {"cluster.network.link": "ethernet-1"}
    fast = {"cluster.network.link": "ethernet-100"}
    times = [
        predict_search(changed(deep1b, {**hosts, **link, "shards": 4})).parts
        for link in (slow, fast)
    ]
    assert times[0].exchange_s > 5 * times[1].exchange_s > 0
    assert times[0].scan_s == times[1].scan_s


def test_one_query_alone_reads_all_centroids(deep1b):
    alone = predict_search(changed(deep1b, {"batch": 1, "shards": 4}))
    assert alone.parts.cells_s > 2**18 * 80 * 4 / 336.5e9


@pytest.mark.parametrize(
    ("changes", "said"),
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
def test_what_is_refused(changes, said, capsys):
    sets = [word for each in changes for word in ("--set", f"similarity_search.{each}")]
    with pytest.raises(SystemExit) as end:
        main([str(PATH), *sets])
    assert end.value.code == 2
    assert said in capsys.readouterr().err


def test_tables_of_other_plans_are_refused(deep1b):
    with pytest.raises(PlanError, match="to a different kind of plan"):
        deep1b.replace({"model.name": "gpt2"})
    with pytest.raises(PlanError, match="has no effect on a similarity search"):
        deep1b.replace({"cluster.jitter": 0.1})


def test_json_and_exit_code_where_memory_is_short(capsys):
    with pytest.raises(SystemExit) as end:
        main([str(PATH), "--json", "--set", "similarity_search.shards=1"])
    assert end.value.code == 3
    answer = json.loads(capsys.readouterr().out)
    assert answer["status"] == "out_of_memory"
    assert answer["query_time_s"] * answer["queries_per_s"] == pytest.approx(1)


def test_a_time_that_cannot_be_is_told(deep1b):
    slow = predict_search(changed(deep1b, {"scan_rate": "1 B/s"}))
    assert "is implausible" in search_report(slow)


def test_report_of_the_manual_is_that_of_the_example(deep1b):
    page = (PATH.parents[1] / "docs" / "similarity-search.md").read_text("utf-8")
    assert search_report(predict_search(deep1b)) in page
