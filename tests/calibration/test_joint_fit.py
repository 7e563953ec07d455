"""The joint fit of the software and site layers, and its cross-validation."""

import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from rehearsal import Plan, simulate
from rehearsal.calibration.fitting.joint import PUBLISHED, with_values
from rehearsal.calibration.fitting.observations import observations
from rehearsal.calibration.fitting.sensitivity import Linear, linearised, step_time
from rehearsal.calibration.fitting.surrogate import Measured, Surrogate, fitted_names
from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.scoring.folds import cross_validation
from rehearsal.calibration.scoring.score import score_files
from rehearsal.topologies.layers import FOLDER, default_values, parameters

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "layers": 4, "sequence_length": 2048},
        "batch": {"global": 16, "micro": 1},
        "parallelism": {"tensor": 2, "zero": 1},
        "training": {"library": "megatron-lm"},
        "cluster": {"device": "h100", "nodes": 2, "devices_per_node": 8},
    }
)
TRUTH = {"site.clock": 1.2, "site.network": 1.7}


def synthetic(count):
    """Rows of as many sources, whose times follow `TRUTH` exactly."""
    at = {name: parameters()[name].prior for name in fitted_names()}
    rows = []
    for number, share in enumerate(np.linspace(0.0, 0.8, count)):
        tangent = Linear(1.0, at, {"site.clock": 1 - share, "site.network": share})
        name = str(number)
        rows.append(Measured(name, name, tangent.at(TRUTH), [tangent]))
    return rows


def test_known_values_come_back_and_others_stay_at_their_priors():
    values = Surrogate(synthetic(40)).fit()
    assert {name: values[name] for name in TRUTH} == pytest.approx(TRUTH, rel=0.01)
    assert values["software.host_moe"] == parameters()["software.host_moe"].prior


def test_a_stalled_run_hardly_moves_the_fit():
    rows = synthetic(40)
    rows[-1] = replace(rows[-1], time=5 * rows[-1].time)
    assert Surrogate(rows).fit()["site.network"] == pytest.approx(1.7, rel=0.02)


def test_a_source_has_no_influence_on_its_own_fold():
    rows = synthetic(6)
    before = Surrogate(rows).folds()
    rows[0] = replace(rows[0], time=1.1 * rows[0].time)
    after = Surrogate(rows).folds()
    assert after["0"] == before["0"]
    assert after["1"] != before["1"]


def test_the_tangent_agrees_with_true_predictions():
    tangent = linearised(PLAN)
    assert tangent.time == simulate(PLAN, engine="analytical").step_time_s
    random = np.random.default_rng(0)
    for _ in range(5):
        moved = {n: v * random.uniform(0.85, 1.15) for n, v in default_values().items()}
        assert tangent.at(moved) == pytest.approx(step_time(PLAN, moved), rel=0.02)


def test_one_node_says_nothing_about_the_network():
    assert linearised(PLAN).shares["site.network"] > 0
    assert "site.network" not in linearised(PLAN.replace({"cluster.nodes": 1})).shares


def test_only_the_values_of_a_layer_are_rewritten():
    text = (FOLDER / "site.toml").read_text("utf-8")
    values = {"site.network": 2.5, "software.host_moe": 1.0}
    expected = tomllib.loads(text)
    expected["parameters"]["network"]["value"] = 2.5
    assert tomllib.loads(with_values(text, "site", values)) == expected


def test_every_fitted_parameter_lowers_the_cross_validated_error():
    record = cross_validation()
    assert list(record["mean_error_without"]) == fitted_names()
    assert min(record["mean_error_without"].values()) >= record["mean_error"]


def test_a_published_table_is_scored_without_its_source(tmp_path):
    path = PUBLISHED / "fms-fsdp.toml"
    first = next(observations(*read_score_files([path])))
    left_out = step_time(first.plan, cross_validation()["folds"][first.source])
    assert score_files([path]).files[0].rows[0].prediction.step_time_s == left_out
    own = tmp_path / "mine.toml"
    own.write_text(path.read_text("utf-8").replace(first.source, "Us"), "utf-8")
    scored = score_files([own]).files[0].rows[0].prediction.step_time_s
    assert scored == step_time(first.plan) != left_out


def test_the_manual_counts_the_constants_fitted_on_step_times():
    declared = (PUBLISHED.parent / "fits" / "kernels").glob("*.toml")
    tables = [tomllib.loads(path.read_text("utf-8")) for path in declared]
    others = sum(len(table["steps"]["constants"]) for table in tables if "steps" in table)
    page = (Path(__file__).parents[2] / "docs" / "accuracy.md").read_text("utf-8")
    assert f"{len(fitted_names()) + others} constants" in page
