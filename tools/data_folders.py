"""The folders of data that only maintainers' programs and tests read. No wheel has them."""

from pathlib import Path

_TOOLS_DIR = Path(__file__).parent
_CALIBRATION_DIR = _TOOLS_DIR.with_name("calibration")

RL_RUNS_DIR = _CALIBRATION_DIR / "post_training"
"""Published RL runs."""
COMPONENTS_DIR = _CALIBRATION_DIR / "components"
"""Samples of single kernels, collectives and kernel classes."""
RESULTS_DIR = _TOOLS_DIR / "studies" / "results"
"""The results of this project's own studies."""
FIT_CONFIGS_DIR = _TOOLS_DIR / "fitting" / "configs"
"""The measurements, free constants and bounds of each fit."""
