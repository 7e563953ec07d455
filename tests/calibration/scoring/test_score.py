"""Tests of `simulate score` on small synthetic measurements: errors and report formats."""

import json

import jsonschema
import pytest

import rehearsal.calibration.scoring.score
from rehearsal import Plan, simulate
from rehearsal.calibration.scoring.predictions import predict_quantities
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters

PLAN = {
    "model": {"family": "mlp", "widths": [784, 4096, 4096, 10]},
    "batch": {"global": 64, "micro": 64},
    "cluster": {"device": "a100-sxm4-80gb"},
}
SCORE_FILE_HEADER = """
[meta]
title = "By hand"

[plan.model]
family = "mlp"
widths = [784, 4096, 4096, 10]

[plan.batch]
global = 64
micro = 64

[plan.cluster]
device = "a100-sxm4-80gb"
"""

SCHEMA = {
    "type": "object",
    "required": ["files"],
    "properties": {
        "files": {
            "type": "array",
            "items": {
                "type": "object",
                "required": [
                    *("file", "title", "rows", "fit_rows", "mape", "bias", "median"),
                    *("p90", "worst", "baselines"),
                ],
                "properties": {
                    "rows": {"type": "integer"},
                    "fit_rows": {"type": "integer"},
                    "mape": {"type": ["number", "null"]},
                    "bias": {"type": ["number", "null"]},
                    "worst": {"type": ["object", "null"], "required": ["id", "error"]},
                    "baselines": {"type": "object", "additionalProperties": {"type": "number"}},
                    "rows_detail": {
                        "type": "array",
                        "items": {
                            "type": "object",
                            "required": ["id", "measured", "predicted", "error"],
                        },
                    },
                },
            },
        }
    },
}


@pytest.fixture(scope="module")
def prediction():
    return simulate(Plan.from_mapping(PLAN), engine="analytical")


def row_toml(name, quantity, value, extra=""):
    return f'\n[[row]]\nid = "{name}"\nmeasured = {{ {quantity} = {value!r} }}\n{extra}\n'


@pytest.fixture
def score_text(tmp_path):
    def run(text, **options):
        path = tmp_path / "hand.toml"
        path.write_text(SCORE_FILE_HEADER + text, encoding="utf-8")
        return score_files([path], **options)

    return run


def test_errors_are_predicted_over_measured_minus_one(score_text, prediction):
    time = prediction.step_time_s
    report = score_text(
        row_toml("twice", "step_time_s", time / 2)
        + row_toml("half", "step_time_s", time * 2)
        + row_toml("equal", "step_time_s", time)
        + row_toml("fitted", "step_time_s", time / 4, "fit = true")
    )
    file = report.to_json()["files"][0]
    assert (file["rows"], file["fit_rows"], file["scored_rows"]) == (4, 1, 3)
    assert file["mape"] == pytest.approx((1 + 0.5 + 0) / 3)
    assert file["bias"] == pytest.approx((1 - 0.5 + 0) / 3)
    assert file["median"] == pytest.approx(0.5)
    assert file["p90"] == pytest.approx(0.5 + 0.8 * 0.5)
    assert file["worst"] == {"id": "twice", "error": pytest.approx(1)}
    assert file["fit"]["mape"] == pytest.approx(3)


@pytest.mark.parametrize(
    ("quantity", "attribute"),
    [
        ("step_time_s", "step_time_s"),
        ("samples_per_s", "samples_per_s"),
        ("tokens_per_s", "tokens_per_s"),
        ("mfu", "mfu"),
        ("memory_peak_bytes", "memory_peak_bytes"),
    ],
)
def test_scored_time_throughput_mfu_and_memory_equal_those_of_simulate(
    score_text, prediction, quantity, attribute
):
    report = score_text(row_toml("a", quantity, 2 * getattr(prediction, attribute)))
    assert report.files[0].rows[0].main.error == pytest.approx(-0.5, rel=1e-12)


@pytest.mark.parametrize("engine", ["analytical", "event"])
def test_scoring_the_predicted_step_time_gives_zero_error_with_either_engine(
    score_text, prediction, engine
):
    report = score_text(row_toml("a", "step_time_s", prediction.step_time_s), engine=engine)
    assert report.files[0].errors.mape < 1e-9


def test_a_speedup_is_a_ratio_of_throughputs(score_text, prediction):
    double_batch_plan = Plan.from_mapping(PLAN, {"batch.global": 128})
    ratio = (
        simulate(double_batch_plan, engine="analytical").samples_per_s / prediction.samples_per_s
    )
    report = score_text(
        row_toml("one", "speedup", 1.0, 'relative_to = "one"')
        + row_toml(
            "two", "speedup", ratio * 2, 'relative_to = "one"\nset = { "batch.global" = 128 }'
        )
    )
    baseline_row, scaled_row = report.files[0].rows
    assert (baseline_row.main, baseline_row.reason) == (None, "it is the baseline for speedups")
    assert scaled_row.main.error == pytest.approx(-0.5)
    assert report.files[0].errors.rows == 1


def test_flop_speedup_is_the_ratio_of_flop_rates_of_two_models(score_text, prediction):
    overrides = {"model.widths": [784, 4096, 10]}
    smaller = simulate(Plan.from_mapping(PLAN, overrides), engine="analytical")
    flop = [
        result.job.model.forward_flop() + result.job.model.backward_flop()
        for result in (prediction, smaller)
    ]
    rates = [
        model_flop * result.samples_per_s
        for model_flop, result in zip(flop, (prediction, smaller), strict=True)
    ]
    relative_to = 'relative_to = "one"'
    widths = f'set = {{ "model.widths" = {overrides["model.widths"]} }}'
    report = score_text(
        row_toml("one", "flop_speedup", 1.0, relative_to)
        + row_toml("two", "flop_speedup", rates[1] / rates[0], f"{relative_to}\n{widths}")
    )
    assert report.files[0].rows[1].main.error == pytest.approx(0, abs=1e-9)


def test_peak_memory_error_is_reported_separately_from_step_time_error(score_text, prediction):
    measured = f"step_time_s = {prediction.step_time_s!r}, memory_peak_bytes"
    report = score_text(row_toml("a", measured, prediction.memory_peak_bytes / 2))
    file = report.to_json()["files"][0]
    assert file["mape"] == pytest.approx(0)
    assert file["quantities"]["memory_peak_bytes"]["mape"] == pytest.approx(1)


def test_measurement_with_an_invalid_plan_is_counted_and_listed_in_the_report(
    score_text, prediction
):
    report = score_text(
        row_toml("good", "step_time_s", prediction.step_time_s)
        + row_toml("bad", "step_time_s", 1.0, 'set = { "batch.global" = 65 }'),
        rows=True,
    )
    file = report.to_json()["files"][0]
    assert (file["rows"], file["scored_rows"], file["invalid_rows"]) == (2, 1, 1)
    assert file["invalid"][0]["id"] == "bad"
    assert "batch.global=65" in file["invalid"][0]["reason"]
    assert file["rows_detail"][1]["error"] is None
    assert "1 row with an invalid plan" in report.text()
    verdict, invalid, _legend = report.findings
    assert verdict.figures["median"] == file["median"]
    assert (invalid.kind, invalid.where, invalid.figures) == ("invalid", file["file"], {"rows": 1})


def test_report_names_a_measured_quantity_that_the_plan_cannot_predict(score_text, prediction):
    two_quantities = f"step_time_s = {prediction.step_time_s!r}, collective_time_s"
    report = score_text(
        row_toml("both", two_quantities, 1.0) + row_toml("one", "collective_time_s", 1.0)
    )
    file = report.to_json()["files"][0]
    assert (file["rows"], file["scored_rows"], file["invalid_rows"]) == (2, 1, 0)
    assert "one: collective_time_s is not predicted for this plan" in report.text()


def test_file_with_only_invalid_rows_has_no_mape(score_text):
    report = score_text(row_toml("bad", "step_time_s", 1.0, 'set = { "batch.global" = 65 }'))
    assert report.to_json()["files"][0]["mape"] is None
    assert "bad" in report.text()


def test_constant_mfu_baseline_takes_its_mfu_from_rows_marked_for_fitting(score_text):
    # Twice the batch has twice the FLOP, so constant MFU predicts twice the time.
    report = score_text(
        '[baselines."constant MFU"]\ncompute = "constant-mfu"\n'
        + row_toml("fitted", "step_time_s", 1.0, "fit = true")
        + row_toml("double", "step_time_s", 1.0, 'set = { "batch.global" = 128 }')
    )
    file = report.to_json()["files"][0]
    assert file["baselines"] == {"constant MFU": pytest.approx(1.0)}
    flop = 3 * 64 * 2 * (784 * 4096 + 4096 * 4096 + 4096 * 10)
    unused = 64 * 2 * 784 * 4096  # the sample itself needs no gradient
    peak = 312e12  # bf16, the default
    details = file["baseline_details"]["constant MFU"]
    assert details["constant"] == pytest.approx((flop - unused) / peak)
    assert details["worst"]["id"] == "double"


def test_baseline_gpt_flop_match_the_megatron_formula():
    # 96 B s l h^2 (1 + s / 6h + V / 16lh): Narayanan et al., arXiv:2104.04473.
    batch, s, l, h, v = 8, 128, 4, 256, 1024  # noqa: E741
    plan = Plan.from_mapping(
        {
            "model": {
                "family": "gpt",
                "layers": l,
                "hidden": h,
                "heads": 4,
                "sequence_length": s,
                "vocabulary": v,
            },
            "batch": {"global": batch, "micro": 1},
            "parallelism": {"recompute": "full"},
            "training": {"precision": "fp16"},
            "cluster": {"device": "a100-sxm4-80gb"},
        }
    )
    flop = predict_quantities(plan).ideal_time_s * 312e12
    expected = 96 * batch * s * l * h**2 * (1 + s / (6 * h) + v / (16 * l * h))
    assert flop == pytest.approx(expected)


def test_markdown_has_one_line_per_file_with_signed_errors(score_text, prediction):
    time = prediction.step_time_s
    report = score_text(
        row_toml("twice", "step_time_s", time / 2) + row_toml("half", "step_time_s", time * 2)
    )
    (line,) = [text_line for text_line in report.markdown().splitlines() if "`hand`" in text_line]
    cells = [cell.strip() for cell in line.strip("|").split("|")]
    expected = ["2", "75.0 %", "75.0 %", "95.0 %", "+100.0 %", "+25.0 %"]
    assert cells[2:] == [*expected, "`step_time_s`", "–"]


def test_an_optimistic_throughput_has_a_positive_error(score_text, prediction):
    report = score_text(row_toml("a", "samples_per_s", prediction.samples_per_s / 2))
    assert "| +100.0 % | +100.0 % | `samples_per_s` |" in report.markdown()


def test_json_report_matches_its_schema(score_text, prediction):
    text = row_toml("a", "step_time_s", prediction.step_time_s)
    for options in ({}, {"rows": True}):
        content = score_text(text, **options).to_json()
        jsonschema.validate(content, SCHEMA)
        assert ("rows_detail" in content["files"][0]) == bool(options)
        json.dumps(content, allow_nan=False)


def test_text_report_lists_every_row_on_request(score_text, prediction):
    text = "".join(
        row_toml(f"row-{n}", "step_time_s", prediction.step_time_s * (1 + n / 10)) for n in range(8)
    )
    assert "row-0" not in score_text(text).text()
    assert "row-0" in score_text(text, rows=True).text()


def test_interrupted_scoring_reports_the_measurements_scored_so_far(
    score_text, prediction, monkeypatch
):
    calls = []

    def interrupt_second_call(plan, engine, values):
        calls.append(plan)
        if len(calls) == 2:
            raise KeyboardInterrupt
        return predict_quantities(plan, engine, values=values)

    monkeypatch.setattr(
        rehearsal.calibration.scoring.score, "predict_quantities", interrupt_second_call
    )
    rows_toml = "".join(row_toml(row_id, "step_time_s", prediction.step_time_s) for row_id in "abc")
    report = score_text(rows_toml)
    assert report.is_interrupted
    assert [row_score.row.id for row_score in report.files[0].rows] == ["a"]
    assert report.to_json()["interrupted"]
    assert "interrupted" in report.text()
    assert "incomplete" in [finding.kind for finding in report.findings]


def test_interrupt_before_any_measurement_is_scored_raises_keyboard_interrupt(
    score_text, monkeypatch
):
    def raise_interrupt(plan, engine, values):
        raise KeyboardInterrupt

    monkeypatch.setattr(rehearsal.calibration.scoring.score, "predict_quantities", raise_interrupt)
    with pytest.raises(KeyboardInterrupt):
        score_text(row_toml("a", "step_time_s", 1.0))


def test_invalid_score_file_has_exit_code_2(score_text):
    with pytest.raises(PlanError) as error:
        score_text("")
    assert error.value.exit_code == 2


MEMORY_PLAN = """
[plan]
model.name = "llama3-8b"
model.sequence_length = 2048
training.library = "torchtitan"
batch.global = 256
cluster = { device = "h100", gpus_per_node = 8 }
"""
MEMORY_COLUMNS = """
[columns]
id = "id"
micro = "batch.micro"
seconds = "measured.step_time_s"
result = "outcome"
"""


def test_false_and_missed_oom_verdicts_are_reported(tmp_path):
    (tmp_path / "runs.csv").write_text(
        "id,micro,seconds,result\na,1,9,ran\nb,32,9,\nc,2,,oom\nd,32,,OOM\ne,32,,oom\n"
    )
    path = tmp_path / "runs.toml"
    path.write_text(f'table = "runs.csv"\n{MEMORY_PLAN}{MEMORY_COLUMNS}')

    report = score_files([path], rows=True)

    memory, (file,) = report.to_json()["memory"], report.to_json()["files"]
    assert (memory["ran"], memory["ran_called_oom"]) == (2, 1)
    assert (memory["oom"], memory["oom_called_safe"]) == (3, 1)
    assert (file["scored_rows"], file["out_of_memory_rows"]) == (2, 1)
    assert file["rows_detail"][2]["status"] == "out of memory"
    assert "1 row out of memory, but called a safe fit: c" in report.text()
    assert "not compared" not in report.text()


def test_out_of_memory_row_is_scored_without_a_measured_value(tmp_path):
    path = tmp_path / "runs.toml"
    path.write_text(f'{MEMORY_PLAN}[[row]]\noutcome = "oom"\nset.batch.micro = 32\n')
    memory = score_files([path]).memory
    assert (memory.ran, memory.oom, memory.oom_called_safe) == (0, 1, 0)


def test_run_outcome_other_than_ran_or_oom_is_rejected(tmp_path):
    (tmp_path / "runs.csv").write_text("id,micro,seconds,result\na,1,9,crashed\n")
    path = tmp_path / "runs.toml"
    path.write_text(f'table = "runs.csv"\n{MEMORY_PLAN}{MEMORY_COLUMNS}')
    with pytest.raises(PlanError, match=r"runs.csv:2.*must be ran or oom"):
        score_files([path])


def test_scoring_picks_the_same_automatic_defaults_and_step_time_as_simulate():
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama3-8b", "sequence_length": 2048},
            "batch": {"global": 128},
            "training": {"library": "deepspeed"},
            "cluster": {"device": "a100", "gpus_per_node": 8},
        }
    )
    scored, simulated = predict_quantities(plan), simulate(plan, engine="analytical")
    assert scored.step_time_s == simulated.step_time_s
    assert scored.fits


def test_table_that_set_a_constant_is_called_a_fit(tmp_path, score_text):
    rows = row_toml("one", "step_time_s", 1.0)
    url = slowdown_parameters()["site.gh200"].fitted_to[0]
    path = tmp_path / "fitted.toml"
    path.write_text(SCORE_FILE_HEADER.replace("[meta]", f'[meta]\nurl = "{url}"') + rows)

    report = score_files([path])

    assert "a fit, not a test: no row is held out of site.gh200" in report.text()
    assert "held-out" not in report.findings[0].text
    assert report.to_json()["files"][0]["fitted_constants"] == ["site.gh200"]
    assert "not a test" not in score_text(rows).text()
