"""Load the cross-validation folds: parameters fitted without each organisation's runs.

`python -m tools.fitting.joint` writes the file.
"""

from __future__ import annotations

import json
from typing import Any

from rehearsal.calibration.data_folders import FITS_DIR
from rehearsal.simulator.profiles.slowdowns import ParameterValues

FOLDS_FILE = FITS_DIR / "cross-validation.json"
FORMAT_VERSION = 1


def load_cross_validation() -> dict[str, Any]:
    """Load the cross-validation file."""
    content: dict[str, Any] = json.loads(FOLDS_FILE.read_text("utf-8"))
    return content


def load_held_out_values() -> dict[str, ParameterValues]:
    """Return, for each organisation, the parameter values fitted without its runs."""
    values: dict[str, ParameterValues] = load_cross_validation()["folds"]
    return values
