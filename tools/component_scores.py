"""Score the bundled samples of single kernels, collectives and kernel classes.

    python -m tools.component_scores

prints what `simulate score calibration/components` prints, from any directory.
"""

from __future__ import annotations

import argparse

from rehearsal.calibration.data_folders import COMPONENTS_DIR
from rehearsal.calibration.scoring.score import score_files


def format_component_scores() -> str:
    """Format the errors on all bundled component measurements."""
    return score_files([COMPONENTS_DIR]).text()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.parse_args()
    print(format_component_scores())  # noqa: T201
