"""Fitting a calibration profile recovers known constants from synthetic step times."""

import tomllib
from dataclasses import replace

import numpy as np
import pytest

from rehearsal import Plan, simulate
from rehearsal.calibration.data_folders import FITS_DIR
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.topologies.profile_file import (
    UnknownProfileError,
    load_profile,
    parse_profile,
    rebase_profile,
)
from tools.fitting.dataset import FitDataset, build_dataset, make_folds
from tools.fitting.fit_config import (
    FitConfig,
    FittedConstant,
    FixedConstant,
    read_fit_config,
)
from tools.fitting.profile import fit, format_profile
from tools.fitting.retiming import (
    constant_unit,
    lower_for_retiming,
    with_constants,
)

GPT_PLAN = {
    "model": {
        "family": "gpt",
        "layers": 4,
        "hidden": 1024,
        "heads": 16,
        "sequence_length": 512,
        "vocabulary": 1024,
    },
    "batch": {"global": 16, "micro": 2},
    "parallelism": {"recompute": "full"},
    "training": {"precision": "fp16"},
    "cluster": {"device": "a100-sxm4-80gb", "gpus_per_node": 4, "fabric": "nvlink-3"},
}
PLAN_OVERRIDES = [
    {"parallelism.tensor": tp, "parallelism.pipeline": pp, **size_overrides}
    for tp, pp in ((1, 1), (2, 1), (4, 1), (1, 2), (2, 2), (1, 4))
    for size_overrides in (
        {},
        {"model.hidden": 4096, "batch.micro": 4, "model.sequence_length": 2048},
    )
]
FREE_CONSTANTS = {
    "matrix_efficiency": (0.7, 0.95, 0.8),
    "host_forward": (20e-6, 120e-6, 40e-6),
    "links.nvlink-3.transfer": (10e-6, 800e-6, 100e-6),
}


@pytest.fixture(scope="module")
def fit_config():
    """The A100 fit config with all but three constants fixed."""
    a100_config = read_fit_config("a100")
    initial_values = a100_config.all_values(
        {fitted.name: fitted.initial for fitted in a100_config.fitted}
    )
    return FitConfig(
        profile_name="synthetic",
        title="Synthetic",
        score_files=a100_config.score_files[:1],
        loss_scale=0.02,
        num_folds=3,
        fitted=tuple(
            FittedConstant(name=name, initial=start, low=low, high=high, reason="a test")
            for name, (low, high, start) in FREE_CONSTANTS.items()
        ),
        fixed=tuple(
            FixedConstant(
                name=name,
                text=f"{value!r} {constant_unit(name)}".removesuffix(" 1"),
                reason="a test",
            )
            for name, value in initial_values.items()
            if name not in FREE_CONSTANTS
        ),
        tied={},
    )


@pytest.fixture(scope="module")
def lowered_plans(fit_config):
    profile = fit_config.initial_profile()
    return tuple(
        lower_for_retiming(freeze_plan(Plan.from_mapping(GPT_PLAN, overrides), profile))
        for overrides in PLAN_OVERRIDES
    )


def synthetic_dataset(lowered_plans, profile):
    times = np.array([float(lowered_plan.step_times(profile)[0]) for lowered_plan in lowered_plans])
    return FitDataset(
        ids=tuple(map(str, range(len(times)))),
        lowered_plans=lowered_plans,
        measured_times=times,
        file_indices=np.zeros(len(times), dtype=np.int64),
    )


TRUE_CONSTANTS = {
    "matrix_efficiency": 0.88,
    "host_forward": 71e-6,
    "links.nvlink-3.transfer": 310e-6,
}


def test_fit_recovers_known_constants_from_synthetic_step_times(fit_config, lowered_plans):
    true_profile = with_constants(fit_config.initial_profile(), TRUE_CONSTANTS)
    result = fit(fit_config, synthetic_dataset(lowered_plans, true_profile))
    assert result.values == {
        name: pytest.approx(value, rel=1e-3) for name, value in TRUE_CONSTANTS.items()
    }
    assert result.at_bound == ()
    assert np.abs(result.errors).max() < 1e-3
    low, high = result.interval()
    assert -1e-3 < low <= high < 1e-3


def test_one_doubled_step_time_changes_fitted_constants_by_under_5_percent(
    fit_config, lowered_plans
):
    true_profile = with_constants(fit_config.initial_profile(), TRUE_CONSTANTS)
    dataset = synthetic_dataset(lowered_plans, true_profile)
    with_outlier = dataset.measured_times.copy()
    with_outlier[3] *= 2
    result = fit(fit_config, replace(dataset, measured_times=with_outlier))
    assert result.values["matrix_efficiency"] == pytest.approx(0.88, rel=0.05)
    assert result.values["host_forward"] == pytest.approx(71e-6, rel=0.05)


def test_fitted_profile_toml_is_deterministic_and_parses_back(fit_config, lowered_plans):
    true_profile = with_constants(fit_config.initial_profile(), TRUE_CONSTANTS)
    texts = [
        format_profile(
            fit(fit_config, synthetic_dataset(lowered_plans, true_profile)), "2026-01-01"
        )
        for _ in range(2)
    ]
    assert texts[0] == texts[1]
    document = tomllib.loads(texts[0])
    profile = parse_profile("synthetic", document)
    assert profile.host_forward == pytest.approx(71e-6, rel=1e-3)
    assert set(document["reasons"]) >= set(TRUE_CONSTANTS)
    assert document["fit"]["rows"] == len(PLAN_OVERRIDES)
    assert len(document["covariance_of_logs"]["rows"]) == len(TRUE_CONSTANTS)


def test_fit_reports_a_constant_that_ends_at_its_bound(fit_config, lowered_plans):
    out_of_bounds = TRUE_CONSTANTS | {"matrix_efficiency": 0.99}
    true_profile = with_constants(fit_config.initial_profile(), out_of_bounds)
    result = fit(fit_config, synthetic_dataset(lowered_plans, true_profile))
    assert result.at_bound == ("matrix_efficiency",)
    assert result.standard_errors["matrix_efficiency"] is None
    assert result.covariance.shape == (2, 2)


def test_reusing_an_op_graph_with_new_constants_gives_the_simulated_step_time(lowered_plans):
    profile = load_profile("a100")
    modified_profile = with_constants(profile, {"host_forward": 50e-6, "links.nvlink-3.hop": 5e-6})
    for lowered_plan, overrides in zip(lowered_plans, PLAN_OVERRIDES, strict=True):
        plan = Plan.from_mapping(GPT_PLAN, overrides)
        for candidate_profile in (profile, modified_profile):
            expected = simulate(plan, engine="analytical", profile=candidate_profile).step_time_s
            assert lowered_plan.step_times(candidate_profile)[0] == pytest.approx(
                expected, rel=1e-12
            )


def test_derived_profile_takes_refitted_base_constants_but_keeps_its_overrides():
    fitted = replace(load_profile("h100"), attention_efficiency=0.4, host_pass=0.5)
    rebased_profile = rebase_profile("h100-llm-foundry", fitted)
    assert rebased_profile.host_pass == 0.5
    assert rebased_profile.software == load_profile("h100-llm-foundry").software != fitted.software
    with pytest.raises(UnknownProfileError, match="is not based on 'h100'"):
        rebase_profile("a100", fitted)


def test_array_valued_constants_give_the_same_step_times_as_one_value_at_a_time(lowered_plans):
    profile = load_profile("a100")
    values = np.array([0.6, 0.7, 0.8])
    batched_profile = with_constants(profile, {"matrix_efficiency": values})
    for lowered_plan in lowered_plans:
        individual_times = [
            lowered_plan.step_times(replace(profile, matrix_efficiency=float(value)))[0]
            for value in values
        ]
        assert lowered_plan.step_times(batched_profile, 3) == pytest.approx(
            individual_times, rel=1e-12
        )


def test_every_fitted_a100_constant_can_be_an_array(lowered_plans):
    config = read_fit_config("a100")
    profile, lowered_plan = config.initial_profile(), lowered_plans[0]
    arrays = {fitted.name: np.full(2, fitted.initial) for fitted in config.fitted}
    times = lowered_plan.step_times(with_constants(profile, arrays), 2)
    assert times == pytest.approx(np.repeat(lowered_plan.step_times(profile), 2), rel=1e-12)


def test_cross_validation_folds_hold_out_every_measurement_once(fit_config, lowered_plans):
    dataset = synthetic_dataset(lowered_plans, fit_config.initial_profile())
    masks = make_folds(replace(dataset, file_indices=np.arange(len(PLAN_OVERRIDES)) % 2), 3)
    assert sum(masks).tolist() == [1] * len(PLAN_OVERRIDES)


def test_each_score_file_has_equal_total_weight_in_the_fit(fit_config, lowered_plans):
    dataset = synthetic_dataset(lowered_plans, fit_config.initial_profile())
    file_indices = np.array([0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 1])
    weights = replace(dataset, file_indices=file_indices).weights(np.ones(12, dtype=bool))
    assert weights[:9].sum() == pytest.approx(weights[9:].sum())
    assert weights.sum() == pytest.approx(12)


# -- committed fit configs


def test_a100_fit_config_justifies_every_constant_and_fits_78_measurements():
    config = read_fit_config("a100")
    assert all(fitted.reason for fitted in config.fitted)
    assert all(fixed.reason for fixed in config.fixed)
    files = read_score_files(config.score_files)
    num_rows = sum(row.is_fit for file in files for row in file.rows)
    assert num_rows == 13 + 4 + 2 + 3 + 35 + 21


def test_fit_dataset_contains_only_rows_marked_for_fitting(tmp_path):
    config = read_fit_config("a100")
    score_path = config.score_files[0]
    text = score_path.read_text(encoding="utf-8").replace("fit_every = 3", "fit_rows = [4]")
    (tmp_path / score_path.name).write_text(text, encoding="utf-8")
    csv_path = score_path.with_suffix(".csv")
    (tmp_path / csv_path.name).write_bytes(csv_path.read_bytes())
    files = read_score_files([tmp_path])
    dataset = build_dataset(files, config.initial_profile())
    assert [name.rpartition(": ")[2] for name in dataset.ids] == ["line 6"]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("[fixed.host_step]", "[fixed.step]", "fixed.step: is not a profile constant"),
        ('low = "0.2"', 'low = "0.95"', "needs 0 < low < start < high"),
        ('low = "0.2"', 'low = "20 GB"', "'20 GB' is a data size"),
        ('low = "0.2"', "", "fitted.scores_efficiency.low: is missing"),
        ("folds = 5", "", "folds: is missing"),
        ('= "links.nvlink-3.start"', '= "nothing"', "neither a fitted nor a fixed"),
    ],
)
def test_invalid_fit_config_is_reported(tmp_path, old, new, message):
    text = read_a100_config_text().replace(old, new, 1)
    (tmp_path / "mine.toml").write_text(text, encoding="utf-8")
    with pytest.raises(PlanError) as error:
        read_fit_config("mine", tmp_path)
    assert message in str(error.value)
    assert f"{tmp_path / 'mine.toml'}:" in str(error.value)


def read_a100_config_text():
    return (FITS_DIR / "a100.toml").read_text(encoding="utf-8")
