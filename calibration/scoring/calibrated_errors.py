"""Stored errors on published runs after calibration on smaller runs.

`python -m tools.fitting.after_calibration` writes the file.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from rehearsal.calibration.data_folders import FITS_DIR

CALIBRATED_ERRORS_FILE = FITS_DIR / "after-calibration.json"
FORMAT_VERSION = 2


class CalibratedError(NamedTuple):
    """The step-time errors (predicted / measured - 1) of a run before and after calibration.

    Fields:
        before: With the built-in constants, which the calibration starts from.
        rescaled: After only multiplying by the calibration runs' mean measured / predicted time.
        error: After calibration.
    """

    table: str
    source: str
    device: str
    regime: str
    before: float
    rescaled: float
    error: float


def load_calibrated_errors() -> tuple[CalibratedError, ...]:
    """Load the stored step-time errors of published runs before and after calibration."""
    return tuple(
        CalibratedError(*row) for row in json.loads(CALIBRATED_ERRORS_FILE.read_bytes())["rows"]
    )
