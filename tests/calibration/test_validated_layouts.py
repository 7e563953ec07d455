"""The layout kinds that `search` marks as validated match the published tables."""

from pathlib import Path

from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.analyses.search.validated_layouts import VALIDATED_KINDS, get_layout_kind
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan

PUBLISHED_DIR = Path(__file__).parents[2] / "calibration" / "published"


def published_kinds():
    """Yield the layout kind of each distinct synchronous published layout."""
    for file in read_score_files(sorted(map(str, PUBLISHED_DIR.glob("*.toml")))):
        row_by_layout = {
            repr([(k, v) for k, v in row.overrides.items() if _is_layout_key(k)]): row
            for row in file.rows
        }
        for row in row_by_layout.values():
            try:
                plan = build_row_plan(file, row)
            except PlanError:  # test_published.py counts refused rows
                continue
            if isinstance(plan, Plan) and not plan.is_run:
                yield get_layout_kind(plan)


def _is_layout_key(key):
    return key.startswith("parallelism.") or key == "training.library"


def test_validated_layout_kinds_match_the_published_tables():
    assert set(published_kinds()) == VALIDATED_KINDS
