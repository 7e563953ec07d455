"""Check plans against NCCL's rules.

python -m tests.calibration.backend.nccl_rules PLAN.toml...
"""

import sys

from rehearsal.simulator.planning.plan import Plan
from tests.calibration.backend.nccl_rules import check_nccl_rules

violation_lines = [
    f"{path}: {violation}"
    for path in sys.argv[1:]
    for violation in check_nccl_rules(Plan.load(path)).violations
]
sys.stdout.write("\n".join(violation_lines or ["no rule is broken"]) + "\n")
sys.exit(bool(violation_lines))
