"""Report the prediction errors of single kernels on published benchmarks.

    python -m tools.single_kernels

prints the errors on the held-out rows of the tables listed in `calibration/fits/kernels`, and then
what `simulate score calibration/components` prints.
"""

from __future__ import annotations

import argparse

from tools.component_scores import format_component_scores
from tools.fitting.kernels import KERNEL_FITS_DIR, load_kernel_problem


def format_gemm_errors() -> str:
    """Format the held-out kernel time errors of each published benchmark."""
    header = f"{'device':16} {'rate':5} {'kind':10} {'rows':>4}"
    lines = [f"{header} {'median':>7} {'MAPE':>6} {'bias':>6}  profile"]
    for path in sorted(KERNEL_FITS_DIR.glob("*.toml")):
        problem = load_kernel_problem(path.stem)
        errors_by_kind = problem.errors({}) if problem.kernels else {}
        for (kind, is_fit), errors in errors_by_kind.items():
            if not is_fit:
                lines.append(
                    f"{problem.config['device']:16} {problem.config['precision']:5}"
                    f" {kind:10} {errors.rows:4} {errors.median:7.1%}"
                    f" {errors.mape:6.1%} {errors.bias:+6.1%}"
                    f"  {problem.config['profile']}"
                )
    return "\n".join(lines)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.parse_args()
    print(format_gemm_errors(), format_component_scores(), sep="\n\n")  # noqa: T201
