"""The folders of measurements and errors that ship with the package."""

from pathlib import Path

_CALIBRATION_DIR = Path(__file__).parent

PUBLISHED_DIR = _CALIBRATION_DIR / "published"
"""Step times, peak memory and benchmarks that others have published."""
GPU_JOBS_DIR = _CALIBRATION_DIR / "gpu_jobs"
"""This project's own measurements of training jobs on one GPU, as score files."""
FITS_DIR = _CALIBRATION_DIR / "fits"
"""The stored errors of the fits, which `simulate score` reports."""
