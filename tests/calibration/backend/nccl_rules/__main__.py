"""Check plans against NCCL's rules.

python -m tests.calibration.backend.nccl_rules PLAN.toml...
"""

import sys

from rehearsal.simulator.planning.plan import Plan
from tests.calibration.backend.nccl_rules import check_nccl_rules
from tests.programs.command_line import build_parser

parser = build_parser(__doc__)
parser.add_argument("plans", metavar="PLAN.toml", nargs="+")
options = parser.parse_args()
violation_lines = [
    f"{path}: {violation}"
    for path in options.plans
    for violation in check_nccl_rules(Plan.load(path)).violations
]
sys.stdout.write("\n".join(violation_lines or ["no rule is broken"]) + "\n")
sys.exit(bool(violation_lines))
