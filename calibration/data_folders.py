"""The folders of measurements and fit configs that ship with the package."""

from pathlib import Path

_CALIBRATION_DIR = Path(__file__).parent

PUBLISHED_DIR = _CALIBRATION_DIR / "published"
"""Step times, peak memory and benchmarks that others have published."""
RL_RUNS_DIR = _CALIBRATION_DIR / "post_training"
"""Published RL runs."""
COMPONENTS_DIR = _CALIBRATION_DIR / "components"
"""Samples of single kernels, collectives and kernel classes."""
MEASURED_DIR = _CALIBRATION_DIR / "measured"
"""The results of this project's own studies."""
FITS_DIR = _CALIBRATION_DIR / "fits"
"""The configs of the fits, and their stored errors."""
