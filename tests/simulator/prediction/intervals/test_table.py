"""The table of unknowns is complete, and a new row needs no code."""

import re

import pytest

from rehearsal import Plan, load_example, scale, simulate
from rehearsal.simulator.prediction.intervals import table
from rehearsal.simulator.prediction.intervals.facts import describe_training
from rehearsal.simulator.prediction.intervals.table import get_command
from rehearsal.simulator.prediction.sweeping import cache
from tests.paths import ROOT

SOURCE_FOLDERS = ("simulator", "calibration", "models", "topologies", "tools")
PLAN = Plan(model="gpt2", global_=16, micro=4, device="a100", nodes=4, link="roce-25")
NEW_ROW = """
[unknowns.pause-frames]
title = "storms of pause frames"
varies = ["site.network"]
fast = 1.0
slow = 20.0
source = "made up"
measure = "the switches' counters"
method = "counters"
when = { link = "roce-25" }
unless = { "cluster.network.bus_bandwidth" = true }

[methods.counters]
command = "ethtool -S"
"""


@pytest.fixture
def with_new_row(monkeypatch, tmp_path):
    path = tmp_path / "unknowns.toml"
    path.write_text(table.TABLE_FILE.read_text("utf-8") + NEW_ROW, "utf-8")
    monkeypatch.setattr(table, "TABLE_FILE", path)
    monkeypatch.setattr(cache, "user_cache_dir", lambda: tmp_path)
    table.load_table.cache_clear()
    yield
    table.load_table.cache_clear()


def test_a_new_row_reaches_every_answer(request):
    before = simulate(PLAN)
    old_high = before.interval_s[1]
    request.getfixturevalue("with_new_row")

    result = simulate(PLAN)
    assert result.step_time_s == before.step_time_s
    assert result.interval_s[1] > 4 * old_high
    assert result.to_json()["unknowns"][0]["name"] == "pause-frames"
    assert "ethtool -S" in result.text()
    assert "storms of pause frames" in result.text(explain=True)
    _, row = scale(PLAN, {"link": ["infiniband-edr", "roce-25"]}).rows
    assert row["speedup_low"] < row["speedup"] / 10
    for changes in ({"link": "infiniband-edr"}, {"bus_bandwidth": "2 GB/s"}):
        names = [effect.name for effect in simulate(PLAN.replace(changes)).unknowns]
        assert "pause-frames" not in names


def test_every_row_has_a_source_and_asks_only_for_facts_that_exist():
    plan = PLAN.replace(sites={"count": 2, "bandwidth": "1 Gbit/s", "latency": "1 ms"})
    facts = describe_training(simulate(plan))
    for row in table.load_table().unknowns.values():
        assert len(row.source) > 5
        assert row.fast <= row.slow
        assert bool(row.measure) == bool(get_command(row.method))
        for name in (*row.when, *row.unless, *row.shared_by):
            owner = facts.plan
            for part in name.split(".") if "." in name else ():
                owner = getattr(owner, part)
            assert "." in name or name in facts.derived, row.name


def test_no_source_file_names_omni_path():
    paths = [path for name in SOURCE_FOLDERS for path in (ROOT / name).rglob("*.py")]
    assert len(paths) > 500
    assert not [path for path in paths if re.search(r"(?i)omni.?path", path.read_text("utf-8"))]


def test_interval_of_the_readmes_dense_job_spans_at_most_a_factor_of_2_2():
    low, high = simulate(load_example("llama3-70b-64gpu")).interval_s
    assert high / low < 2.2
