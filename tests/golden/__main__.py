"""`make regenerate` rewrites every generated file, and says what moved since the last commit.

It fits no constants, and it never writes the ledgers of real runs.
"""

import gc
import os
import sys
from argparse import ArgumentParser
from tempfile import TemporaryDirectory

from tests.calibration.scoring.measurements_page import write_measurements_page
from tests.golden.library_table import write_library_table
from tests.golden.mixed_plans import write_mixed_reports
from tests.golden.plot_images import write_changed_images
from tests.golden.predictions import write_golden_file
from tests.golden.quoted_output import write_quotes
from tests.golden.reference_pages import write_reference_pages
from tests.golden.schedule_files import write_schedules
from tests.golden.small_plans import write_reports
from tests.golden.summary import summarize_changes
from tests.plans.expected_output import write_expected_output

WRITERS = {
    "reference pages": write_reference_pages,
    "schedules": write_schedules,
    "library table": write_library_table,
    "reference plans": write_golden_file,
    "small plans": write_reports,
    "mixed plans": write_mixed_reports,
    "published tables": write_measurements_page,
    "example reports": write_expected_output,
    "quoted output": write_quotes,
    "plots": write_changed_images,
}

if __name__ == "__main__":
    ArgumentParser(description=__doc__).parse_args()
    gc.set_threshold(200_000, 50, 50)  # as in the CLI
    with TemporaryDirectory() as cache:
        os.environ["XDG_CACHE_HOME"] = cache
        for number, (name, write) in enumerate(WRITERS.items(), start=1):
            if sys.stderr.isatty():
                sys.stderr.write(f"{number} of {len(WRITERS)}: {name}\n")
            write()
    sys.stdout.write(summarize_changes())
