"""`search` marks as validated exactly the parallelism types with published measurements."""

from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.analyses.search.validated_layouts import VALIDATED_KINDS, get_layout_kind
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from tests.paths import ROOT

PUBLISHED_DIR = ROOT / "calibration" / "published"


def iter_published_layout_kinds():
    """Yield the combination of parallelism types of each published synchronous run."""
    for score_file in read_score_files(sorted(map(str, PUBLISHED_DIR.glob("*.toml")))):
        row_by_layout = {
            repr([(k, v) for k, v in row.overrides.items() if _is_layout_key(k)]): row
            for row in score_file.rows
        }
        for row in row_by_layout.values():
            try:
                plan = build_row_plan(score_file, row)
            except PlanError:  # test_published_accuracy.py counts refused rows
                continue
            if isinstance(plan, Plan) and not plan.simulates_workers:
                yield get_layout_kind(plan)


def _is_layout_key(key):
    return key.startswith("parallelism.") or key == "training.library"


def test_parallelism_combinations_marked_validated_are_those_with_published_runs():
    assert set(iter_published_layout_kinds()) == VALIDATED_KINDS
