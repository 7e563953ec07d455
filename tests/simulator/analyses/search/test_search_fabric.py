"""A search or a sweep says when its winner needs a tuned fabric, and names a row that does not."""

import pytest

from rehearsal import Plan, scale, search, simulate
from rehearsal.simulator.planning.sections.short_keys import BUS_BANDWIDTH_KEY
from rehearsal.simulator.prediction.intervals.shared_fabric import shared_fabric_variant
from rehearsal.simulator.prediction.resolve import resolve_plan

KEEP = ["tensor", "pipeline", "context", "recompute", "micro"]
PLAN = {
    "model": {"name": "llama3-8b", "sequence_length": 4096},
    "batch": {"global": 512, "micro": 1},
    "parallelism": {"zero": 3, "recompute": "none"},
    "cluster": {"device": "h100", "nodes": 16, "gpus_per_node": 8},
}


def on_shared_fabric(plan):
    resolved = resolve_plan(plan)
    variant = shared_fabric_variant(resolved.cluster, resolved.built_cluster, resolved.profile)
    return variant.apply(plan)


@pytest.fixture(scope="module")
def result():
    return search(PLAN, keep=KEEP)


def find_warning(result):
    findings = (each for each in result.findings if each.key == BUS_BANDWIDTH_KEY)
    return next((each for each in findings if each.kind == "assumed"), None)


def test_reported_times_are_the_ends_of_ranges_and_near_those_on_a_shared_fabric(result):
    warning = find_warning(result)
    stated = search(on_shared_fabric(Plan.from_mapping(PLAN)), keep=KEEP)
    times = [simulate(on_shared_fabric(result.best)).step_time_s, stated.rows[0]["step_time_s"]]
    assert warning.is_relevant
    assert [*warning.figures.values()] == pytest.approx(times, rel=0.1)
    unknowns = (unknown for row in result.to_json()["plans"] for unknown in row["unknowns"])
    slow_ends = [each["slow_s"] for each in unknowns if each["name"] == "shared-fabric"]
    assert [*warning.figures.values()] == pytest.approx([slow_ends[0], min(slow_ends)])
    assert find_warning(stated) is None


def test_every_format_has_the_warning_also_from_the_cache(result):
    cached = search(PLAN, keep=KEEP)
    assert cached.rows == result.rows
    assert find_warning(cached) == find_warning(result)
    for text in (cached.answer, " ".join(cached.text().split()), cached._repr_html_()):
        assert "a tuned fabric; on a shared one" in text
    assert "set bus_bandwidth and ring_step" in cached.text(explain=True)


def test_layout_that_hides_its_traffic_gets_no_warning():
    assert find_warning(search(PLAN, keep=KEEP, overrides={"nodes": 2})) is None


def test_warning_is_off_the_screen_if_no_row_is_better_on_a_shared_fabric():
    assert not find_warning(search(PLAN, keep=[*KEEP, "zero", "shard"])).is_relevant


def test_hardware_search_names_the_cluster_that_wins_on_a_shared_fabric():
    offers = {("nodes", "nics_per_node"): [(32, 8), (64, 4)]}
    clusters = search(PLAN, keep=[*KEEP, "zero", "shard"], over=offers)
    assert clusters.best_settings["cluster.nodes"] == 64
    assert "and row 2 is better" in clusters.answer


def test_hardware_search_names_another_layout_on_the_winning_cluster(result):
    clusters = search(PLAN, keep=KEEP, over={"nodes": [2, 16]})
    assert find_warning(clusters).figures == find_warning(result).figures
    assert "and DP 128 with ZeRO-" in clusters.answer


def test_a_sweep_names_the_row_that_wins_on_a_shared_fabric():
    over = {"shard": [16, 128]}
    sweep = scale(PLAN, over)
    (warning,) = (each for each in sweep.findings if each.kind == "warning")
    stated = scale(on_shared_fabric(Plan.from_mapping(PLAN)), over)
    winners = [min((0, 1), key=lambda row: s.rows[row]["step_time_s"]) for s in (sweep, stated)]
    assert [*warning.rows] == winners == [1, 0]
