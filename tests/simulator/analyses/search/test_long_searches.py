"""A long search uses all cores, and keeps what it has finished when it is interrupted."""

import tomllib
from pathlib import Path

import joblib
import pytest

from rehearsal import Plan, search
from rehearsal.simulator.analyses.search import layout_search, parallel_curves, search_thresholds

PLAN = Plan(model="gpt2", global_=96, device="a100", nodes=2, gpus_per_node=2, tokens=1e10)
OPTIONS = {"keep": ["tensor", "pipeline", "context"], "fresh": True}
ROWS = {"over": {"device": ["a100", "h100", "h200"]}}
CURVES = {"over": {"device": ["a100", "h100"], "nodes": [1, 12]}, "within": {"step": "70 ms"}}


def interrupt_call(monkeypatch, owner, name, number):
    """Raise `KeyboardInterrupt` instead of one call of a function, counted from 1."""
    calls, function = [], getattr(owner, name)

    def call(*args, **options):
        calls.append(args)
        if len(calls) == number:
            raise KeyboardInterrupt
        return function(*args, **options)

    monkeypatch.setattr(owner, name, call)
    return calls


@pytest.mark.skipif(joblib.cpu_count() < 2, reason="needs two cores")
@pytest.mark.parametrize("question", [ROWS, CURVES], ids=["rows", "thresholds"])
def test_workers_search_all_but_the_first_row_with_the_same_result(monkeypatch, question):
    monkeypatch.setattr(parallel_curves, "needs_workers", lambda *_: False)
    serial = search(PLAN, **question, **OPTIONS)
    assert len(serial.thresholds) == (2 if question is CURVES else 0)
    monkeypatch.setattr(parallel_curves, "needs_workers", lambda *_: True)
    own_searches = interrupt_call(monkeypatch, layout_search._SearchRun, "run", number=None)
    assert search(PLAN, **question, **OPTIONS).to_json() == serial.to_json()
    assert len(own_searches) == 1


def test_an_interrupt_keeps_the_rows_that_workers_have_finished(monkeypatch):
    def finish_last(_, function, tasks):
        yield len(tasks) - 1, function(tasks[-1])
        raise KeyboardInterrupt

    class Executor(parallel_curves.SweepExecutor):
        map_unordered = finish_last

        def has_workers(self):
            return True

    monkeypatch.setattr(parallel_curves, "needs_workers", lambda *_: True)
    monkeypatch.setattr(parallel_curves, "SweepExecutor", Executor)
    result = search(PLAN, **ROWS, **OPTIONS)
    assert [row["cluster.device"] for row in result.rows] == ["a100", "h200"]
    assert "the search was interrupted" in result.text()


@pytest.mark.parametrize("within", [None, {"throughput": "90%"}])
def test_an_interrupt_between_two_rows_keeps_the_earlier_ones(monkeypatch, within):
    interrupt_call(monkeypatch, layout_search, "_predict_user_layout", number=2)
    result = search(PLAN, **ROWS, **OPTIONS, within=within)
    assert result.is_interrupted
    assert [row["cluster.device"] for row in result.rows] == ["a100"]


def test_an_interrupt_keeps_the_node_counts_that_have_met_the_limits(monkeypatch):
    whole = search(PLAN, "devices", **CURVES, **OPTIONS)
    interrupt_call(monkeypatch, search_thresholds._Refiner, "_adopt", number=1)
    result = search(PLAN, "devices", **CURVES, **OPTIONS)
    assert "the search was interrupted" in result.text()
    assert 1 < result.best.cluster.nodes == whole.best.cluster.nodes < 12


def test_the_notebook_extra_can_use_all_cores():
    project = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())["project"]
    assert "rehearsal[sweep]" in project["optional-dependencies"]["notebook"]
