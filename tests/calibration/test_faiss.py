"""Searches that Faiss runs: one sets the rate of this machine, another is predicted."""

import sys

import pytest

from rehearsal.calibration.similarity_search.running import MAX_DEVICES, MAX_VECTORS, run_search
from rehearsal.calibration.similarity_search.text import search_text
from rehearsal.simulator.errors import MissingOptional, PlanError
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan

PLAN = {
    "similarity_search": {
        "vectors": 50_000,
        "dimension": 32,
        "code_bytes": 16,
        "cells": 64,
        "probes": 16,
        "batch": 100,
    },
    "cluster": {"device": "xeon-8480"},
}


@pytest.fixture(scope="module")
def plan():
    return SimilaritySearchPlan.from_mapping(PLAN)


def test_one_search_predicts_another(plan):
    pytest.importorskip("faiss", reason="pip install 'rehearsal[faiss]'")
    rate = run_search(plan).scan_rate
    others = {"code_bytes": 8, "probes": 48}
    other = plan.replace({f"similarity_search.{k}": v for k, v in others.items()})
    other = other.replace({"similarity_search.scan_rate": f"{rate} B/s"})
    measured = run_search(other)
    assert 1 <= measured.imbalance < 3
    # Other tests share the processor's caches, which slows either search.
    assert measured.predicted.query_time_s == pytest.approx(measured.query_time_s, rel=0.6)
    assert "measured scan rate" in search_text(measured)


def test_shards_and_replicas_scan_each_query_s_codes_once(plan):
    pytest.importorskip("faiss", reason="pip install 'rehearsal[faiss]'")
    plan = plan.replace({"similarity_search.vectors": 5000})
    four = {"cluster.devices_per_node": 4, "similarity_search.shards": 2}
    whole, sharded = (run_search(p, repeats=1) for p in (plan, plan.replace(four)))
    assert sharded.codes == whole.codes


def test_it_says_what_to_install(plan, monkeypatch):
    monkeypatch.setitem(sys.modules, "faiss", None)
    with pytest.raises(MissingOptional, match=r"rehearsal\[faiss\]"):
        run_search(plan)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("similarity_search.vectors", 2.0 * MAX_VECTORS),
        ("similarity_search.cells", 100_000),
        ("similarity_search.passing", 0.5),
        ("cluster.devices_per_node", 2 * MAX_DEVICES),
    ],
)
def test_what_is_not_run(plan, key, value):
    with pytest.raises(PlanError, match=key):
        run_search(plan.replace({key: value}))
