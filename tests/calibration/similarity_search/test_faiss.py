"""Real Faiss searches: one calibrates the scan rate, which predicts another."""

import sys

import pytest

from rehearsal.calibration.similarity_search.faiss_runner import (
    MAX_DEVICES,
    MAX_VECTORS,
    run_search,
)
from rehearsal.calibration.similarity_search.report import format_search_report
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


@pytest.mark.extras
def test_scan_rate_measured_in_one_search_predicts_the_query_time_of_another(plan):
    pytest.importorskip("faiss", reason="pip install faiss-cpu")
    rate = run_search(plan).scan_rate
    overrides = {"code_bytes": 8, "probes": 48}
    other_plan = plan.replace({f"similarity_search.{k}": v for k, v in overrides.items()})
    other_plan = other_plan.replace({"similarity_search.scan_rate": f"{rate} B/s"})
    measured = run_search(other_plan)
    assert 1 <= measured.imbalance < 3
    # Other tests share the processor's caches, which slows either search.
    assert measured.predicted.query_time_s == pytest.approx(measured.query_time_s, rel=0.6)
    assert "measured scan rate" in format_search_report(measured)


@pytest.mark.extras
def test_sharded_replicated_index_scans_as_many_codes_per_query_as_a_single_index(plan):
    pytest.importorskip("faiss", reason="pip install faiss-cpu")
    plan = plan.replace({"similarity_search.vectors": 5000})
    four_devices = {"cluster.gpus_per_node": 4, "similarity_search.shards": 2}
    unsharded, sharded = (
        run_search(variant, repeats=1) for variant in (plan, plan.replace(four_devices))
    )
    assert sharded.codes_per_query == unsharded.codes_per_query


def test_missing_faiss_error_names_the_extra_to_install(plan, monkeypatch):
    monkeypatch.setitem(sys.modules, "faiss", None)
    with pytest.raises(MissingOptional, match="pip install faiss-cpu"):
        run_search(plan)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("similarity_search.vectors", 2.0 * MAX_VECTORS),
        ("similarity_search.cells", 100_000),
        ("similarity_search.passing", 0.5),
        ("cluster.gpus_per_node", 2 * MAX_DEVICES),
    ],
)
def test_real_faiss_search_rejects_unsupported_settings_and_names_the_key(plan, key, value):
    with pytest.raises(PlanError, match=key):
        run_search(plan.replace({key: value}))
