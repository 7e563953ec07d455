"""Sweeps, searches and comparisons estimate a range when it is read, once, and cache it."""

import pickle
from collections import Counter
from copy import deepcopy
from dataclasses import replace

import joblib
import pytest
from click.testing import CliRunner

from rehearsal import Plan, compare, scale, search, simulate
from rehearsal.simulator.cli.commands import cli
from rehearsal.simulator.prediction.sweeping import cache, executor, point_evaluation, point_ranges
from rehearsal.simulator.prediction.sweeping.point_ranges import (
    DRAWS,
    NOISE,
    UNCERTAINTY,
    reading_at_once,
)

TABLES = {
    "model": {"name": "gpt2", "layers": 2, "seq_len": 128},
    "batch": {"global": 16, "micro": 2},
    "cluster": {"gpu": "rtx-4090", "nodes": 2, "gpus_per_node": 2},
    "run": {"tokens": 1e9},
}
GRID = {"cluster.nodes": [2, 4], "batch.micro": [1, 2]}
OVER = ["--over", "cluster.nodes=2,4", "--over", "batch.micro=1,2"]
KEEP = ["tp", "pp", "cp", "recompute"]
PROFILE = 'name = "own"\nbase = "a100"\nbasis = "assumed"\n'


def build_plan(overrides=None):
    return Plan.from_mapping(TABLES, {"network.link": "infiniband-hdr", **(overrides or {})})


@pytest.fixture
def work(monkeypatch, tmp_path):
    """Count the predicted points and the estimates of each part, with an empty disk cache."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(cache, "_MIN_SWEEP_TIME", -1)
    monkeypatch.setattr(executor, "_MIN_PARALLEL_WORK", 1e9)
    counts = Counter()

    def count(name, function):
        return lambda *args, **options: counts.update([name]) or function(*args, **options)

    for part, estimate in point_ranges._ESTIMATORS.items():
        monkeypatch.setitem(point_ranges._ESTIMATORS, part, count(part, estimate))
    predict = point_evaluation.predict_metrics
    monkeypatch.setattr(point_evaluation, "predict_metrics", count("point", predict))
    return counts


def run_scale(tmp_path, plan, *options):
    plan.save(tmp_path / "plan.toml")
    result = CliRunner().invoke(cli, ["scale", str(tmp_path / "plan.toml"), *options])
    assert result.exit_code == 0, result.output
    return result.stdout


def test_json_after_text_computes_nothing(work, tmp_path):
    run_scale(tmp_path, build_plan(), *OVER)
    assert work == {"point": 4}  # with their uncertainties
    completed = run_scale(tmp_path, build_plan(), *OVER, "--json")
    assert run_scale(tmp_path, build_plan(), *OVER, "--json") == completed
    assert work == {"point": 4}
    assert run_scale(tmp_path, build_plan(), *OVER, "--json", "--fresh") == completed


def test_rows_have_the_intervals_of_single_predictions(work):
    sweep = scale(build_plan(), GRID)
    assert work == {"point": 4}
    for row, point in zip(sweep.rows, sweep.points, strict=True):
        low, high = simulate(point.plan).interval_s
        assert (row["interval_low_s"], row["interval_high_s"]) == (low, high)
        assert row["duration_high_s"] / row["duration_low_s"] == pytest.approx(high / low)


def test_a_partial_table_that_was_asked_for_needs_no_further_work(work):
    def check(partial):
        before = work.copy()
        assert all(row["interval_high_s"] > row["step_time_s"] for row in partial.rows)
        assert work == before

    scale(build_plan(), {**GRID, "cluster.nodes": [2]})  # cached without their ranges
    with reading_at_once(all_ranges=True):
        assert len(scale(build_plan(), GRID, keep=check).points) == 4


@pytest.mark.parametrize("copy", [lambda x: pickle.loads(pickle.dumps(x)), deepcopy])
def test_a_copy_has_the_unread_ranges(work, copy):
    sweep = scale(build_plan(), GRID)
    copied = copy(sweep)
    assert copied.to_json() == sweep.to_json()
    assert replace(sweep, is_weak=False).notes == sweep.notes
    assert repr(copied.reference).startswith("PointMetrics(")


@pytest.mark.parametrize("is_swept", [False, True])
def test_ranges_are_those_of_the_files_at_the_time_of_the_sweep(work, tmp_path, is_swept):
    path = tmp_path / "profile.toml"
    path.write_text(PROFILE)
    setting = {"cluster.profile": str(path)}
    over = {"cluster.profile": [str(path)], **GRID} if is_swept else GRID
    sweep = scale(build_plan(None if is_swept else setting), over)
    before = work.copy()
    path.write_text("no profile")
    assert all(point.measures.interval_s[1] > point.measures.step_time_s for point in sweep.points)
    assert work == before


def test_efficiency_is_that_of_the_files_at_the_time_of_the_sweep(tmp_path):
    path = tmp_path / "profile.toml"
    path.write_text(PROFILE)
    plan, over = build_plan({"cluster.profile": str(path), "nodes": 2}), {"micro": [1, 2]}
    first, second = scale(plan, over), scale(plan, over)
    expected = [first.relative(point)[1] for point in first.points]
    path.write_text("no profile")
    assert [second.relative(point)[1] for point in second.points] == expected
    assert all(0 < efficiency < 1.05 for efficiency in expected)


def test_a_range_of_changed_files_is_not_cached_for_the_old_ones(work, tmp_path):
    path = tmp_path / "profile.toml"
    path.write_text(PROFILE)
    plan = build_plan({"cluster.profile": str(path), "scheme": "local-sgd"})
    with reading_at_once():
        point, *_ = scale(plan, GRID).points
    path.write_text(PROFILE.replace("a100", "h100"))
    assert point.measures.standard_error_s is not None
    path.write_text(PROFILE)
    with reading_at_once():
        point, *_ = scale(plan, GRID).points
    assert point.measures.standard_error_s is not None
    assert (work["point"], work[NOISE]) == (4, 2)


def test_points_that_differ_in_an_ignored_key_share_a_prediction(work):
    sweep = scale(build_plan(), {"scheme": ["all-reduce"], "period": [2, 4, 8]})
    assert [row["synchronization.period"] for row in sweep.rows] == [2, 4, 8]
    # The second is the efficiency's baseline on one node.
    assert work == {"point": 2}


def test_replicates_and_draws_wait_for_a_table_that_shows_them(work):
    changes = {"nodes": 8, "gpus_per_node": 1, "network.topology": "random", "scheme": "local-sgd"}
    sweep = scale(build_plan(changes), {"period": [2, 4], "batch.micro": [1, 2]})
    sweep.text()
    assert max(work[NOISE], work[DRAWS]) <= 3  # the winner, and its rival along each key
    assert all(row["standard_error_s"] is not None for row in sweep.rows)
    assert (work[NOISE], work[DRAWS]) == (4, 4)


def test_an_interrupted_sweep_runs_no_replicates(work):
    def interrupt(partial):
        if len(partial.points) == 2:
            raise KeyboardInterrupt

    plan = build_plan({"scheme": "local-sgd"})
    sweep = scale(plan, {"period": [2, 4], "batch.micro": [1, 2]}, keep=interrupt)
    assert [row["standard_error_s"] for row in sweep.rows] == [None, None]
    assert not work[NOISE]


def test_a_search_estimates_the_interval_that_it_prints(work):
    search(build_plan(), keep=KEEP).text()
    assert 1 <= work[UNCERTAINTY] <= 5  # of the winner and its closest rivals
    num_points, result = work["point"], search(build_plan(), keep=KEEP)
    rows = result.rows
    assert work[UNCERTAINTY] == len(rows) > 2
    assert search(build_plan(), keep=KEEP).rows == rows
    assert (work["point"], work[UNCERTAINTY]) == (num_points, len(rows))
    for row, point in zip(rows, result.points, strict=True):
        assert row["interval_high_s"] == simulate(point.plan).interval_s[1]


def test_a_time_budget_covers_the_intervals(work):
    result = search(build_plan(), keep=KEEP, budget=60)
    before = work[UNCERTAINTY]
    assert all(point.measures.interval_s for point in result.ranked)
    assert work[UNCERTAINTY] <= before + 1  # the user's own layout


def test_a_comparison_estimates_no_interval_of_the_plans_between(work):
    comparison = compare(build_plan(), build_plan({"nodes": 4, "batch.micro": 1}))
    totals = comparison.to_json()["totals"]
    assert totals[0]["interval_s"] == list(simulate(build_plan()).interval_s)
    assert work[UNCERTAINTY] == 2


@pytest.mark.parametrize("all_ranges", [False, True])
def test_workers_estimate_the_same_ranges(work, monkeypatch, all_ranges):
    expected = scale(build_plan(), GRID).rows
    work.clear()
    monkeypatch.setattr(executor, "_MIN_SERIAL_TIME", -1)
    monkeypatch.setattr(executor, "_MIN_PARALLEL_WORK", -1)
    monkeypatch.setattr(joblib, "cpu_count", lambda: 2)
    with reading_at_once(all_ranges=all_ranges):
        assert scale(build_plan(), GRID, fresh=True).rows == expected
    assert work["point"] == 1  # the first task runs in this process
