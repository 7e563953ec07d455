"""`python -m tests.golden` regenerates `predictions.toml` and `small_plans.txt`."""

from argparse import ArgumentParser

from tests.golden.predictions import GOLDEN_FILE, write_golden_file
from tests.golden.small_plans import REPORTS_FILE, write_reports

ArgumentParser(description=__doc__).parse_args()
write_golden_file()
write_reports()
print(f"wrote {GOLDEN_FILE} and {REPORTS_FILE}")  # noqa: T201 - command output
