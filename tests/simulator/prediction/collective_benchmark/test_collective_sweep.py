"""Sweeps of collective benchmarks, in Python and on the command line."""

import csv
import json

import pytest

from rehearsal import scale, simulate
from rehearsal.simulator.cli import main
from rehearsal.simulator.errors import PlanError

PLAN_TEXT = """
[collective]
pattern = "all-reduce"
size = "100 MB"

[cluster]
device = "h100"
nodes = 8
gpus_per_node = 1
network = { link = "infiniband-ndr", nics_per_node = 1 }
"""


@pytest.fixture
def path(tmp_path):
    (tmp_path / "plan.toml").write_text(PLAN_TEXT)
    return str(tmp_path / "plan.toml")


def run_scale(*arguments):
    with pytest.raises(SystemExit) as exit_info:
        main(["scale", *arguments])
    assert not exit_info.value.code


def test_each_row_is_the_prediction_of_its_point(path):
    over = {"algorithm": ["auto", "tree"], ("size", "nodes"): [("1 MiB", 4), ("512 MiB", 8)]}
    rows = scale(path, over).rows
    assert len(rows) == 4
    for row in rows:
        settings = {key: value for key, value in row.items() if "." in key}
        single = simulate(path, overrides=settings).to_json()
        assert row["algorithm_run"] == single["parts"][0]["algorithm"]
        for key in ("collective_time_s", "algbw_bytes_per_s", "busbw_bytes_per_s", "ranks"):
            assert row[key] == single[key]


def test_command_prints_the_table_and_writes_csv(path, tmp_path, capsys):
    output = tmp_path / "rows.csv"
    run_scale(path, "--over", "collective.algorithm=ring,tree", "--csv", str(output))
    assert "best         the ring algorithm: time " in capsys.readouterr().out
    ring, tree = csv.DictReader(output.read_text().splitlines())
    closed_form = 2 * 7 / 8 * 100e6 / 50e9
    assert closed_form < float(ring["collective_time_s"]) < 1.2 * closed_form
    assert float(tree["busbw_bytes_per_s"]) < float(ring["busbw_bytes_per_s"])


def test_algorithm_that_cannot_run_stays_in_the_table_with_its_reason(path, capsys):
    over = ["--over", "network.topology=ring,star", "--over", "algorithm=in-network,pat"]
    run_scale(path, *over, "--json")
    points = json.loads(capsys.readouterr().out)["points"]
    assert [p["status"] for p in points] == ["infeasible", "invalid", "completed", "invalid"]
    assert "needs switches" in points[0]["reason"]
    assert points[0]["collective_time_s"] is None


def test_topologies_ignore_the_keys_of_others_and_list_their_defaults(path):
    over = {"network.topology": ["ring", "leaf-spine"], "nodes": [6, 16]}
    result = scale(path, over, overrides={"network.topology": "leaf-spine", "spines": 2})
    assert all(point.is_feasible for point in result.points)
    assert "spines is ignored where it does not apply, at topology = ring" in result.notes[0]
    assert "leaf-spine of 6 / 16 nodes with leaves = 2 / 4" in result.notes[1]


def test_several_plans_share_a_table_in_every_format(path):
    result = scale([path, path], {"size": ["1 MB", "2 MB"]})
    assert [row["plan"] for row in result.rows[::2]] == ["all-reduce (1)", "all-reduce (2)"]
    assert result._repr_html_().count("<tr>") == 3
    pytest.importorskip("pandas")
    assert list(result.to_pandas()["size"]) == ["1 MB", "2 MB"] * 2


def test_plot_has_curves_over_the_size_and_otherwise_bars(path):
    over = {"algorithm": ["ring", "tree", "pat"]}
    figure = scale(path, over | {"size": ["2 MB", "1 MB"]}).plot()
    assert [text.get_text() for text in figure.legends[0].texts][:2] == [
        "the ring algorithm",
        "the tree algorithm",
    ]
    assert list(figure.axes[0].lines[0].get_xdata()) == [1e6, 2e6]
    result = scale(path, over, show="busbw")
    widths = [bar.get_width() for bar in result.plot().axes[0].patches]
    assert widths == [point.busbw for point in result.points if point.busbw]


def test_short_keys_of_a_variant_are_those_of_the_collective(path):
    named = scale(path, variants={"plain": {"algorithm": "ring"}, "other": {"algorithm": "tree"}})
    swept = scale(path, {"algorithm": ["ring", "tree"]})
    assert [point.time_s for point in named.points] == [point.time_s for point in swept.points]
    assert all(point.is_feasible for point in named.points)


def test_interrupted_sweep_returns_the_finished_points(path):
    def interrupt(_):
        raise KeyboardInterrupt

    result = scale(path, {"nodes": [2, 4]}, keep=interrupt)
    assert result.is_interrupted
    assert len(result.points) == 1


@pytest.mark.parametrize(
    ("over", "options", "message"),
    [
        ({"batch.global": [8]}, {}, "does not belong to this kind of plan"),
        ({"nodes": [2]}, {"weak": True}, "applies only to training plans"),
    ],
)
def test_keys_and_options_of_training_are_rejected(path, over, options, message):
    with pytest.raises(PlanError, match=message):
        scale(path, over, **options)
