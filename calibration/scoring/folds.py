"""The stored cross-validation folds: parameters fitted without each source.

`python -m rehearsal.calibration.fitting.joint` writes the file.
"""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any

from rehearsal.calibration.score_files.records import ScoreFile
from rehearsal.topologies.layers import ParameterValues

FOLDS_FILE = Path(__file__).parents[1] / "fits" / "cross-validation.json"
FORMAT_VERSION = 1


@cache
def load_cross_validation() -> dict[str, Any]:
    """Load the cross-validation file."""
    content: dict[str, Any] = json.loads(FOLDS_FILE.read_text("utf-8"))
    return content


def held_out_values(file: ScoreFile) -> ParameterValues | None:
    """Return the values fitted without a file's organisation, if it was fitted."""
    values: ParameterValues | None = load_cross_validation()["folds"].get(file.organisation)
    return values
