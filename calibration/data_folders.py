"""The folders of measurements and errors that ship with the package."""

from pathlib import Path

_CALIBRATION_DIR = Path(__file__).parent

PUBLISHED_DIR = _CALIBRATION_DIR / "published"
"""Step times, peak memory and benchmarks that others have published."""
FITS_DIR = _CALIBRATION_DIR / "fits"
"""The stored errors of the fits, which `simulate score` reports."""
