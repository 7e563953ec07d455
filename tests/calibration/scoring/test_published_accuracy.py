"""Fixed limits on the errors against the published measurements.

The limits say what is acceptable for a kind of job, and do not follow today's errors. Those are
pinned in `docs/measurements.md`, whose generator lists the tables that got worse. Transformer
tables are predicted with their source held out. Each file states what was tuned on it (`seen`,
`chosen`).

Every test that needs the scores of whole tables belongs here, so that they are computed once.
"""

from collections import defaultdict
from itertools import permutations
from pathlib import Path
from statistics import median

import pytest

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.scoring.memory_accuracy import (
    held_out_peak_coverage,
    peak_error_interval,
    peak_ratios,
)
from rehearsal.calibration.scoring.score import score_files
from rehearsal.simulator.memory.oom_risk import PEAK_ERROR
from rehearsal.simulator.prediction.intervals.workload_categories import REGIMES
from tests.calibration.scoring.measurements_page import MEASUREMENTS_PAGE
from tests.golden.hints import REGENERATE_HINT

# The first test predicts all rows, in about one CPU minute. The timeout is wall time, which can be
# many times longer on a busy machine.
pytestmark = pytest.mark.timeout(1800)

MAPE_LIMITS = {  # of the median table, and of every table
    "transformers": (0.10, 0.40),
    "other models": (0.10, 0.40),
    "scaling from a measured step": (0.10, 1 / 3),
    "collectives": (0.15, 0.30),
}
MAX_MEDIAN_BIAS = 0.05
# Without peer-to-peer, hosts with the same GPUs differ severalfold, and no plan describes the host.
TABLES_WITHOUT_LIMIT = {"nccl-tests-host-memory"}
# Tables above their limit. The test also fails when one of them meets it.
KNOWN_MISSES = {
    # Every step time is underestimated, by 40.1 % on average. The plans approximate the network
    # (EFA v4, with DeepEP over UCCL) and omit an MTP block; neither is shown to be the cause.
    "aws-b300-moe",
    # 33.5 % against a limit of a third. MXNet's sums on the host take several times as long as
    # predicted even within one node, and between nodes its pulls are assumed to overlap its pushes.
    "chainermn-titan-x",
    # 41.5 %. Every step time is underestimated, by 20 and 56 % already in the two fp32 rows. The
    # cause is unknown; the script's loss is in bf16, and one in fp32 would only hide a part of it.
    "gpt2-from-scratch",
}
ZERO_BUBBLE_TIE_TOLERANCE = 0.005  # relative; the paper prints throughputs with three digits
MEMORY_BOUNDS = {  # quantity, held-out rows, MAPE
    "simumax-b200": ("memory_allocated_bytes", 6, 0.01),
    "bigscience-a100": ("memory_peak_bytes", 47, 0.09),
    "torchtitan": ("memory_reserved_bytes", 9, 0.035),
}
# Rows that ran, predicted up to 7 % above the device's memory; BERT, OLMo 13 %.
BORDERLINE_OOM_ROWS = {
    "flagperf-deepspeed": {"baichuan2-13b-h800", "baichuan2-13b-h800-x64"},
    "olmo-core-h100": {"olmo-1b-bf16", "olmo-1b-fp8"},
    "lambda-bert": {"bert-large-v100-1", "bert-large-v100-8"},
    "bigscience-a100": {"line 660"},
    "llama3-405b-h100": {"llama3-405b-8192"},
}
# Known misses: the number of rows that ran but are predicted OOM.
FALSE_OOM = {
    "aleph-alpha-13b": 3,
    "trl-million": 2,
    "ultrascale-8b": 1,
    "xtuner-qwen3": 2,
    "liger": 1,
    "litgpt-finetune": 1,
}
COLLECTIVE_BOUNDS = {  # held-out median and p90 of |error|
    "deepbench-allreduce": (0.035, 0.105),
    "nccl-allreduce-a100": (0.056, 0.37),  # an older NCCL than the links were fitted on
    "nccl-tests": (0.067, 0.2),
    "tc-shaped-sync": (0.08, 0.17),
}


@pytest.fixture(scope="module")
def report():
    return score_files(sorted(PUBLISHED_DIR.glob("*.toml")))


@pytest.fixture(scope="module")
def scores(report):
    """The score of each table, by the name of its file."""
    return {Path(score.file.path).stem: score for score in report.files}


def kind_of_job(score):
    """Return the key of `MAPE_LIMITS` for a table, from its first compared row."""
    kind = next(row.interval.kind for row in score.rows if row.main)
    if kind in REGIMES:
        return "transformers"
    if kind.startswith("collective"):
        return "collectives"
    return "scaling from a measured step" if kind == "measured-step" else "other models"


def test_every_table_states_what_was_tuned_on_it(report):
    assert {score.file.seen for score in report.files} == {"form", "settings", "nothing"}


def test_measurements_page_is_up_to_date(report):
    stored_lines = MEASUREMENTS_PAGE.read_text("utf-8").splitlines()
    assert report.markdown().splitlines() == stored_lines, REGENERATE_HINT


@pytest.mark.parametrize("kind", MAPE_LIMITS)
def test_held_out_errors_are_within_the_limits_of_their_kind_of_job(scores, kind):
    median_limit, table_limit = MAPE_LIMITS[kind]
    errors = {name: score.errors for name, score in scores.items() if kind_of_job(score) == kind}
    assert median(table.mape for table in errors.values()) <= median_limit
    assert abs(median(table.bias for table in errors.values())) <= MAX_MEDIAN_BIAS
    above_limit = {name for name, table in errors.items() if table.mape > table_limit}
    assert above_limit - TABLES_WITHOUT_LIMIT == KNOWN_MISSES & errors.keys()


@pytest.mark.parametrize("name", COLLECTIVE_BOUNDS)
def test_collective_median_error_is_within_8_percent(scores, name):
    max_median, max_p90 = COLLECTIVE_BOUNDS[name]
    assert scores[name].errors.median <= max_median <= 0.08
    assert scores[name].errors.p90 <= max_p90


def test_small_message_median_error_is_within_22_percent(scores):
    assert scores["nccl-tests-small"].errors.median <= 0.22


def test_intervals_hold_most_runs_of_each_kind(report):
    for kind, coverage in report.covered.items():
        assert coverage.share >= 0.85, kind


def test_every_published_measurement_has_a_valid_plan(report):
    assert [row.reason for score in report.files for row in score.invalid] == []


def test_successful_runs_are_not_predicted_oom(scores):
    for name, score in scores.items():
        false_ooms = {row.row.id for row in score.false_ooms} - BORDERLINE_OOM_ROWS.get(name, set())
        assert len(false_ooms) <= FALSE_OOM.get(name, 0), name


def test_mape_on_vtrain_runs_is_below_vtrain_calculon_and_constant_mfu(scores):
    score = scores["vtrain-a100-multi"]
    baseline_mapes = {baseline.baseline.name: baseline.mape for baseline in score.baselines}
    assert baseline_mapes.keys() == {"vTrain, published", "Calculon, stock", "constant MFU"}
    assert all(score.errors.mape < mape for mape in baseline_mapes.values())


def test_held_out_mape_is_at_most_1_5_times_the_mape_on_fitted_runs(scores):
    score = scores["vtrain-a100-multi"]
    assert score.errors.mape <= 1.5 * score.fit_errors.mape


@pytest.mark.parametrize("name", MEMORY_BOUNDS)
def test_memory_errors_are_within_bounds(scores, name):
    quantity, num_rows, mape = MEMORY_BOUNDS[name]
    errors = scores[name].other_errors()[quantity]
    assert errors.rows == num_rows
    assert errors.mape <= mape


def test_peak_error_interval_matches_the_published_errors(report):
    ratios = peak_ratios(row for score in report.files for row in score.rows)
    assert peak_error_interval(ratios.values()) == pytest.approx(PEAK_ERROR, abs=0.02)
    assert held_out_peak_coverage(ratios) >= 0.75


@pytest.fixture
def zero_bubble_rows(scores):
    """((paper table and schedule, model, micro-batches), measured, predicted) per run.

    The paper is arXiv:2401.10241.
    """
    return [
        (row.row.id.rsplit("-", 2), row.main.measured, row.main.predicted)
        for row in scores["zero-bubble"].rows
        if not row.row.id.startswith("t7")
    ]


def test_predicted_throughput_ranks_pipeline_schedules_as_the_paper_measured(zero_bubble_rows):
    groups = defaultdict(list)
    for (schedule, model, microbatches), measured, predicted in zero_bubble_rows:
        groups[schedule[:2], model, microbatches].append((measured, predicted))
    assert len(groups) == 9 + 9
    for group in groups.values():
        for (measured_a, predicted_a), (measured_b, predicted_b) in permutations(group, 2):
            if measured_a > (1 + ZERO_BUBBLE_TIE_TOLERANCE) * measured_b:
                assert predicted_a > predicted_b


@pytest.mark.parametrize("model", ["1.5b", "6.2b", "14.6b"])
def test_mean_throughput_error_on_zero_bubble_paper_table_4_is_within_2_5_percent(
    zero_bubble_rows, model
):
    errors = [
        abs(predicted / measured - 1)
        for (schedule, name, _), measured, predicted in zero_bubble_rows
        if name == model and schedule.startswith("t4")
    ]
    assert len(errors) == 12
    assert sum(errors) / len(errors) <= 0.025
