"""Tests of fitting software and cluster parameters to all published step times."""

import tomllib
from dataclasses import replace

import numpy as np
import pytest

from rehearsal import Plan, simulate
from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.cross_validation_folds import load_cross_validation
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_at
from rehearsal.simulator.profiles.slowdowns import (
    SLOWDOWNS_DIR,
    default_parameter_values,
    slowdown_parameters,
)
from tests.paths import ROOT
from tools.fitting.joint import replace_layer_values
from tools.fitting.kernels import KERNEL_FITS_DIR
from tools.fitting.observed_step_times import iter_observations
from tools.fitting.surrogate import (
    LinearizedStep,
    Surrogate,
    Tangent,
    fitted_parameter_names,
    linearize,
)

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "layers": 4, "sequence_length": 2048},
        "batch": {"global": 16, "micro": 1},
        "parallelism": {"tensor": 2, "zero": 1},
        "training": {"library": "megatron-lm"},
        "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 8},
    }
)
TRUE_VALUES = {"site.clock": 1.12, "site.network": 1.35}


def synthetic_steps(num_sources):
    """Return one step per organisation, with a time that follows `TRUE_VALUES` exactly."""
    priors = {name: slowdown_parameters()[name].prior for name in fitted_parameter_names()}
    linearized_steps = []
    for i, network_fraction in enumerate(np.linspace(0.0, 0.8, num_sources)):
        tangent = Tangent(
            1.0, priors, {"site.clock": 1 - network_fraction, "site.network": network_fraction}
        )
        name = str(i)
        linearized_steps.append(
            LinearizedStep(name, name, tangent.evaluate(TRUE_VALUES), [tangent])
        )
    return linearized_steps


def test_fit_recovers_true_parameters_and_leaves_unobserved_ones_at_their_priors():
    values = Surrogate(synthetic_steps(40)).fit()
    assert {name: values[name] for name in TRUE_VALUES} == pytest.approx(TRUE_VALUES, rel=0.01)
    assert values["software.host_moe"] == slowdown_parameters()["software.host_moe"].prior


def test_a_partial_refit_keeps_the_other_values_of_each_fold():
    kept = {"": {"site.clock": 1.12}, "3": {"site.clock": 1.05}}
    surrogate = Surrogate(synthetic_steps(40), kept)
    assert [surrogate.fit(source)["site.clock"] for source in ("", "3", "4")] == [1.12, 1.05, 1.12]
    assert surrogate.fit()["site.network"] == pytest.approx(1.35, rel=0.01)


def test_one_outlier_step_time_changes_the_network_parameter_by_under_2_percent():
    linearized_steps = synthetic_steps(40)
    linearized_steps[-1] = replace(
        linearized_steps[-1], measured_time=5 * linearized_steps[-1].measured_time
    )
    assert Surrogate(linearized_steps).fit()["site.network"] == pytest.approx(1.35, rel=0.02)


def test_fit_stops_at_the_bound_that_component_measurements_set():
    twice_as_slow = [
        replace(step, measured_time=2 * step.measured_time) for step in synthetic_steps(40)
    ]
    values = Surrogate(twice_as_slow).fit()
    for name in TRUE_VALUES:
        assert values[name] == pytest.approx(slowdown_parameters()[name].bounds[1], rel=0.01)


def test_organisations_times_do_not_affect_the_fold_that_holds_it_out():
    linearized_steps = synthetic_steps(6)
    before = Surrogate(linearized_steps).fit_folds()
    linearized_steps[0] = replace(
        linearized_steps[0], measured_time=1.1 * linearized_steps[0].measured_time
    )
    after = Surrogate(linearized_steps).fit_folds()
    assert after["0"] == before["0"]
    assert after["1"] != before["1"]


def test_linearized_step_time_is_within_2_percent_of_the_full_prediction():
    tangent = linearize(freeze_plan(PLAN), {})
    assert tangent.time == simulate(PLAN, engine="analytical").step_time_s
    rng = np.random.default_rng(0)
    for _ in range(5):
        perturbed = {
            name: value * rng.uniform(0.85, 1.15)
            for name, value in default_parameter_values().items()
            if name in fitted_parameter_names()
        }
        assert tangent.evaluate(perturbed) == pytest.approx(
            step_time_at(freeze_plan(PLAN), perturbed), rel=0.02
        )


def test_single_node_step_does_not_depend_on_the_network():
    assert linearize(freeze_plan(PLAN), {}).elasticities["site.network"] > 0
    assert (
        "site.network"
        not in linearize(freeze_plan(PLAN.replace({"cluster.nodes": 1})), {}).elasticities
    )


def test_writing_fitted_values_leaves_the_rest_of_the_parameter_file_unchanged():
    text = (SLOWDOWNS_DIR / "site.toml").read_text("utf-8")
    values = {"site.network": 2.5, "software.host_moe": 1.0}
    expected = tomllib.loads(text)
    expected["parameters"]["network"]["value"] = 2.5
    assert tomllib.loads(replace_layer_values(text, "site", values)) == expected


def test_every_fitted_parameter_lowers_the_cross_validated_error():
    report = load_cross_validation()
    assert list(report["mean_error_without"]) == fitted_parameter_names()
    assert min(report["mean_error_without"].values()) >= report["mean_error"]


def test_published_runs_are_scored_with_parameters_fitted_without_their_organisation(tmp_path):
    path = PUBLISHED_DIR / "fms-fsdp.toml"
    observation = next(iter_observations(*read_score_files([path])))
    held_out_time = step_time_at(
        observation.plan, load_cross_validation()["folds"][observation.source]
    )
    assert score_files([path]).files[0].rows[0].prediction.step_time_s == held_out_time
    user_file = tmp_path / "mine.toml"
    user_file.write_text(path.read_text("utf-8").replace(observation.source, "Us"), "utf-8")
    scored_time = score_files([user_file]).files[0].rows[0].prediction.step_time_s
    assert scored_time == step_time_at(observation.plan, {}) != held_out_time


def test_docs_state_the_number_of_constants_fitted_to_step_times():
    config_paths = KERNEL_FITS_DIR.glob("*.toml")
    fit_configs = [tomllib.loads(path.read_text("utf-8")) for path in config_paths]
    num_step_constants = sum(
        len(fit_config["steps"]["constants"]) for fit_config in fit_configs if "steps" in fit_config
    )
    page = (ROOT / "docs" / "accuracy.md").read_text("utf-8")
    assert f"{len(fitted_parameter_names()) + num_step_constants} constants" in page
