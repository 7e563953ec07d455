"""Measure the error of simulating collectives as flows instead of as messages.

python -m benchmarks.shortcuts.flow_classes [--plans 200] [--irregular] [--write FILE]
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

from benchmarks import build_parser
from tests.oracles.contended_plans import (
    contended_plan,
    irregular_plan,
    measure_approximation_errors,
)


def main() -> None:
    """Print the step-time errors of flow-level against message-level simulation."""
    parser = build_parser(__doc__)
    parser.add_argument("--plans", type=int, default=200)
    parser.add_argument("--irregular", action="store_true", help="wide rounds on direct graphs")
    parser.add_argument("--write", type=Path, help="also save the table")
    options = parser.parse_args()
    build_plan = irregular_plan if options.irregular else contended_plan
    default, reports_approximation, one_flow, merged, uncontended = np.abs(
        [measure_approximation_errors(build_plan(seed)) for seed in range(options.plans)]
    ).T
    errors_by_method = {
        "default": default,
        "  no approximation named": default[reports_approximation == 0],
        "every collective as one flow": one_flow,
        "  and equal layers merged": merged,
        "contention ignored": uncontended,
    }
    lines = [f"{'error of the step time':<30}plans  over 1%    90th     worst  seed"]
    for name, values in errors_by_method.items():
        seed = "" if len(values) < options.plans else values.argmax()
        lines.append(
            f"{name:<30}{len(values):>5}{(values > 0.01).sum():>9}"
            f"{np.quantile(values, 0.9):>8.2%}{values.max():>10.2%}{seed:>6}".rstrip()
        )
    print("\n".join(lines))
    if options.write:
        options.write.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
