"""`python -m tests.plans` regenerates the expected output of the example plans."""

from argparse import ArgumentParser

from tests.plans.expected_output import EXPECTED_DIR, example_plans, expected_output_path, run_cli

ArgumentParser(description=__doc__).parse_args()
EXPECTED_DIR.mkdir(exist_ok=True)
for plan in example_plans():
    expected_output_path(plan).write_text(run_cli(plan), "utf-8")
print(f"wrote {len(example_plans())} files in {EXPECTED_DIR}")  # noqa: T201 - command output
