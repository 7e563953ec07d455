"""Load the cross-validation folds: parameters fitted without each organisation's runs.

`python -m rehearsal.calibration.fitting.joint` writes the file.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from rehearsal.topologies.layers import ParameterValues

FOLDS_FILE = Path(__file__).parents[1] / "fits" / "cross-validation.json"
FORMAT_VERSION = 1


def load_cross_validation() -> dict[str, Any]:
    """Load the cross-validation file."""
    content: dict[str, Any] = json.loads(FOLDS_FILE.read_text("utf-8"))
    return content


def load_held_out_values() -> dict[str, ParameterValues]:
    """Return, for each organisation, the parameter values fitted without its runs."""
    values: dict[str, ParameterValues] = load_cross_validation()["folds"]
    return values
