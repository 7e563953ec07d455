"""`python -m tests.golden` regenerates `predictions.toml`."""

from argparse import ArgumentParser

from tests.golden.predictions import GOLDEN_FILE, write_golden_file

ArgumentParser(description=__doc__).parse_args()
write_golden_file()
print(f"wrote {GOLDEN_FILE}")  # noqa: T201 - command output
