"""The joint fit of the software and site layers, and its cross-validation."""

import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from rehearsal import Plan, simulate
from rehearsal.calibration.fitting.joint import PUBLISHED_DIR, replace_layer_values
from rehearsal.calibration.fitting.observations import iter_observations
from rehearsal.calibration.fitting.surrogate import (
    LinearizedStep,
    Surrogate,
    Tangent,
    fitted_parameter_names,
    linearize,
    step_time,
)
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.folds import load_cross_validation
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.topologies.layers import LAYERS_DIR, default_parameter_values, layer_parameters

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "layers": 4, "sequence_length": 2048},
        "batch": {"global": 16, "micro": 1},
        "parallelism": {"tensor": 2, "zero": 1},
        "training": {"library": "megatron-lm"},
        "cluster": {"device": "h100", "nodes": 2, "devices_per_node": 8},
    }
)
TRUE_VALUES = {"site.clock": 1.2, "site.network": 1.7}


def synthetic_rows(num_sources):
    """Return one row per source, with times that follow `TRUE_VALUES` exactly."""
    priors = {name: layer_parameters()[name].prior for name in fitted_parameter_names()}
    rows = []
    for i, network_fraction in enumerate(np.linspace(0.0, 0.8, num_sources)):
        tangent = Tangent(
            1.0, priors, {"site.clock": 1 - network_fraction, "site.network": network_fraction}
        )
        name = str(i)
        rows.append(LinearizedStep(name, name, tangent.evaluate(TRUE_VALUES), [tangent]))
    return rows


def test_fit_recovers_true_values_and_keeps_other_priors():
    values = Surrogate(synthetic_rows(40)).fit()
    assert {name: values[name] for name in TRUE_VALUES} == pytest.approx(TRUE_VALUES, rel=0.01)
    assert values["software.host_moe"] == layer_parameters()["software.host_moe"].prior


def test_an_outlier_barely_moves_the_fit():
    rows = synthetic_rows(40)
    rows[-1] = replace(rows[-1], measured_time=5 * rows[-1].measured_time)
    assert Surrogate(rows).fit()["site.network"] == pytest.approx(1.7, rel=0.02)


def test_a_source_has_no_influence_on_its_own_fold():
    rows = synthetic_rows(6)
    before = Surrogate(rows).fit_folds()
    rows[0] = replace(rows[0], measured_time=1.1 * rows[0].measured_time)
    after = Surrogate(rows).fit_folds()
    assert after["0"] == before["0"]
    assert after["1"] != before["1"]


def test_tangent_matches_full_predictions():
    tangent = linearize(freeze_plan(PLAN))
    assert tangent.time == simulate(PLAN, engine="analytical").step_time_s
    rng = np.random.default_rng(0)
    for _ in range(5):
        perturbed = {
            name: value * rng.uniform(0.85, 1.15)
            for name, value in default_parameter_values().items()
        }
        assert tangent.evaluate(perturbed) == pytest.approx(
            step_time(freeze_plan(PLAN), perturbed), rel=0.02
        )


def test_single_node_step_does_not_depend_on_the_network():
    assert linearize(freeze_plan(PLAN)).elasticities["site.network"] > 0
    assert (
        "site.network"
        not in linearize(freeze_plan(PLAN.replace({"cluster.nodes": 1}))).elasticities
    )


def test_rewriting_a_layer_changes_only_its_values():
    text = (LAYERS_DIR / "site.toml").read_text("utf-8")
    values = {"site.network": 2.5, "software.host_moe": 1.0}
    expected = tomllib.loads(text)
    expected["parameters"]["network"]["value"] = 2.5
    assert tomllib.loads(replace_layer_values(text, "site", values)) == expected


def test_every_fitted_parameter_lowers_the_cross_validated_error():
    report = load_cross_validation()
    assert list(report["mean_error_without"]) == fitted_parameter_names()
    assert min(report["mean_error_without"].values()) >= report["mean_error"]


def test_a_published_table_is_scored_with_its_source_held_out(tmp_path):
    path = PUBLISHED_DIR / "fms-fsdp.toml"
    observation = next(iter_observations(*read_score_files([path])))
    held_out_time = step_time(
        observation.plan, load_cross_validation()["folds"][observation.source]
    )
    assert score_files([path]).files[0].rows[0].prediction.step_time_s == held_out_time
    user_file = tmp_path / "mine.toml"
    user_file.write_text(path.read_text("utf-8").replace(observation.source, "Us"), "utf-8")
    scored_time = score_files([user_file]).files[0].rows[0].prediction.step_time_s
    assert scored_time == step_time(observation.plan) != held_out_time


def test_docs_state_the_number_of_constants_fitted_to_step_times():
    config_paths = (PUBLISHED_DIR.parent / "fits" / "kernels").glob("*.toml")
    tables = [tomllib.loads(path.read_text("utf-8")) for path in config_paths]
    num_step_constants = sum(
        len(table["steps"]["constants"]) for table in tables if "steps" in table
    )
    page = (Path(__file__).parents[2] / "docs" / "accuracy.md").read_text("utf-8")
    assert f"{len(fitted_parameter_names()) + num_step_constants} constants" in page
