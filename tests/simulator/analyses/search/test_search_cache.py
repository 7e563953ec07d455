"""A repeated search returns its cached outcome, and only if nothing has changed."""

import pytest

from rehearsal import Plan, search
from rehearsal.simulator.analyses.search import layout_search

PLAN = Plan(model="llama3.2-1b", batch={"global": 16}, gpu="h100", gpus_per_node=2, tokens=1e9)


@pytest.fixture(autouse=True)
def _empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


def forbid_searching(monkeypatch):
    def fail(*_):
        raise AssertionError("searched again")

    monkeypatch.setattr(layout_search._SearchRun, "run", fail)


@pytest.mark.parametrize(
    "options",
    [
        {"overrides": {"recompute": "full", "micro": 1}},
        {"overrides": {"tp": 8}},
        {"overrides": {"pp": 2}, "keep": ["pp"], "objective": "cost", "nodes": [1, 2]},
        {"within": {"days": 1e-3}},
        {"overrides": {"model": "llama3-70b"}, "keep": ["tp", "pp", "cp"]},
    ],
    ids=["first change", "invalid layout", "kept pipeline", "over the limit", "nothing fits"],
)
def test_repeated_search_gives_the_same_result_without_searching(options, monkeypatch):
    first = search(PLAN, **options)
    forbid_searching(monkeypatch)

    repeated = search(PLAN, **options)

    assert (repeated.text(), repeated.to_csv()) == (first.text(), first.to_csv())
    assert repeated.to_json() == first.to_json()
    assert (repeated.points, repeated.closest) == (first.points, first.closest)
    assert repr(repeated.best) == repr(first.best)


def test_any_other_request_is_searched_again(monkeypatch):
    search(PLAN)
    forbid_searching(monkeypatch)
    for options in (
        *({"fresh": True}, {"objective": "throughput"}, {"nodes": [1, 2]}, {"keep": ["zero"]}),
        *({"margin": 0.3}, {"within": {"days": 1}}, {"budget": 60}, {"overrides": {"global": 32}}),
    ):
        with pytest.raises(AssertionError, match="searched again"):
            search(PLAN, **options)


def test_a_search_that_was_cut_short_is_not_cached(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    assert not search(PLAN, budget=1e-6).is_complete
    with monkeypatch.context() as patch:
        patch.setattr(layout_search._SearchRun, "_simulate_shown", interrupt)
        assert search(PLAN).is_interrupted
    forbid_searching(monkeypatch)
    for budget in (None, 60):
        with pytest.raises(AssertionError, match="searched again"):
            search(PLAN, budget=budget)
