"""Scaling studies: several plans in one table and one plot."""

import csv
import io
import json

import pytest

from rehearsal import Plan, scale
from rehearsal.simulator import cli
from rehearsal.simulator.analyses.scaling.multi_plan_scaling import run_study
from tests.paths import ROOT

PLANS = sorted((ROOT / "plans").glob("scaling-*.toml"))
SWEEP = {
    "cluster.nodes": [1, 8],
    "cluster.network.topology": ["switch", "star"],
    "cluster.network.link": ["ethernet-10", "infiniband-hdr"],
}


@pytest.fixture(scope="module")
def study_result():
    return run_study([Plan.load(path) for path in PLANS[:2]], SWEEP, weak=True)


def test_each_plan_gets_the_same_rows_as_in_a_separate_sweep(study_result):
    for scaling, path in zip(study_result.scalings, PLANS, strict=False):
        separate = scale(Plan.load(path), SWEEP, weak=True)
        assert scaling.rows == separate.rows


def test_csv_rows_start_with_the_name_of_their_plan(study_result):
    rows = list(csv.DictReader(io.StringIO(study_result.to_csv())))
    assert len(rows) == len(study_result.rows) == 2 * 8
    assert list(rows[0])[:2] == ["plan", "cluster.nodes"]
    assert {row["plan"] for row in rows} == {"AlexNet", "GPT 1.3B"}
    assert {row["status"] for row in rows} == {"completed"}


def test_efficiency_is_relative_to_one_device_of_the_same_plan(study_result):
    for row in study_result.rows:
        if row["devices"] == 1:
            assert row["efficiency"] == pytest.approx(1.0)
        else:
            assert 0 < row["efficiency"] < 1


def test_text_json_and_html_have_every_plan(study_result):
    for text in (
        study_result.text(),
        json.dumps(study_result.to_json()),
        study_result._repr_html_(),
    ):
        assert "AlexNet" in text
        assert "GPT 1.3B" in text
    assert repr(study_result) == "<ScalingStudy: AlexNet, GPT 1.3B, 16 points>"


def test_plot_has_a_panel_per_plan_and_topology_and_a_curve_per_link(study_result, tmp_path):
    path = tmp_path / "study.svg"
    figure = study_result.plot(path)
    titles = [axes.get_title("left") for axes in figure.axes]
    assert titles == ["AlexNet, switch", "AlexNet, star", "GPT 1.3B, switch", "GPT 1.3B, star"]
    legend = [text.get_text() for text in figure.legends[0].texts]
    assert legend == [*SWEEP["cluster.network.link"], "likely range"]
    efficiency = [100 * row["efficiency"] for row in study_result.rows[:8:4]]
    assert list(figure.axes[0].lines[0].get_ydata()) == pytest.approx(efficiency)
    first_bytes = path.read_bytes()
    study_result.plot(path)
    assert path.read_bytes() == first_bytes


def test_sweep_over_only_the_node_count_plots_one_curve_per_plan():
    result = run_study([Plan.load(path) for path in PLANS[:2]], {"cluster.nodes": [1, 8]})
    assert [len(axes.lines) for axes in result.plot().axes] == [2]


def test_scale_command_writes_one_table_and_plot_for_several_plans(tmp_path, capsys):
    csv_file, plot_file = tmp_path / "study.csv", tmp_path / "study.png"
    over = "cluster.nodes=1,8"
    arguments = [*map(str, PLANS), "--weak", "--over", over]
    with pytest.raises(SystemExit) as exit_info:
        cli.main(["scale", *arguments, "--csv", str(csv_file), "--plot", str(plot_file)])
    assert exit_info.value.code == 0
    assert capsys.readouterr().out.count("efficiency by plan and nodes") == 1
    assert len(csv_file.read_text("utf-8").splitlines()) == 1 + 3 * 2
    assert plot_file.stat().st_size > 0
