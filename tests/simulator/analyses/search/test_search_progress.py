"""While a search runs, its progress line names the best layout so far."""

import re
import threading
from contextlib import redirect_stderr

import pytest

from rehearsal import Plan, search
from rehearsal.simulator.analyses.search.layout_formatting import format_parallel_sizes
from rehearsal.simulator.analyses.search.layout_optimizer import LayoutOptimizer
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.process import progress
from rehearsal.units import format_quantity
from tests.simulator.process.test_progress import FakeTerminal

PLAN = Plan(
    model={"name": "gpt2", "layers": 4},
    batch={"global": 16, "micro": 1},
    parallelism={"pipeline": 4},
    cluster={"device": "h100", "nodes": 1, "gpus_per_node": 4},
)
KEEP = ["context", "recompute"]


@pytest.fixture(autouse=True)
def _draw_at_once(monkeypatch):
    monkeypatch.setattr(progress, "_INITIAL_DELAY", 0)
    monkeypatch.setattr(progress, "_REFRESH_INTERVAL", 0)
    monkeypatch.setenv("COLUMNS", "80")


def describe(point):
    sizes = format_parallel_sizes(Layout.from_point(point))
    return f"{sizes}, {format_quantity(point.measures.step_time_s, 's')}"


def test_the_line_goes_from_the_users_layout_to_the_winner():
    with redirect_stderr(FakeTerminal()) as screen:
        result = search(PLAN, keep=KEEP, fresh=True)
    shown = re.findall(r"searching \[[\d:]+, best so far (.*?) per step", screen.getvalue())
    assert shown[0] == describe(result.own)
    assert shown[-1] == describe(result.ranked[0]) != shown[0]
    assert not screen.line


def test_a_layout_over_the_limits_is_not_called_the_best():
    with redirect_stderr(FakeTerminal()) as screen:
        search(PLAN, keep=KEEP, within={"step": 1e-4}, fresh=True)
    assert "none within the limits yet" in screen.getvalue()
    assert "best so far" not in screen.getvalue()


def test_the_line_appears_during_a_long_step_without_any_update(monkeypatch):
    monkeypatch.setattr(progress, "_INITIAL_DELAY", 3600)
    monkeypatch.setattr(progress, "_TICK_INTERVAL", 0.001)
    has_appeared = threading.Event()

    class Terminal(FakeTerminal):
        def write(self, text):
            if "best so far PP 4" in text:
                has_appeared.set()
            return super().write(text)

    def wait_for_the_line(*_):
        monkeypatch.setattr(progress, "_INITIAL_DELAY", 0)
        assert has_appeared.wait(10)

    monkeypatch.setattr(LayoutOptimizer, "run", wait_for_the_line)
    with redirect_stderr(Terminal()):
        search(PLAN, keep=KEEP, fresh=True)
    assert has_appeared.is_set()
