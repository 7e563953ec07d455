"""A pytest plugin that reports the CPU time of each test file, its child processes included.

With `-p tests.cpu_report`, it writes `build/cpu-SUITE.tsv`; `python -m tests.cpu_report` then
prints the costliest files of all suites. Collection is not counted.
"""

import os
import sys
from collections import Counter
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[1] / "build"
NUM_PRINTED = 10

seconds_by_file = Counter()


def measure_cpu_time():
    """Return the CPU time of this process and its finished children."""
    return sum(os.times()[:4])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    start = measure_cpu_time()
    try:
        return (yield)
    finally:
        seconds_by_file[item.nodeid.partition("::")[0]] += measure_cpu_time() - start


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node):
    seconds_by_file.update(getattr(node, "workeroutput", {}).get("cpu", {}))


def pytest_sessionfinish(session):
    config = session.config
    if hasattr(config, "workeroutput"):
        config.workeroutput["cpu"] = dict(seconds_by_file)
        return
    FOLDER.mkdir(exist_ok=True)
    suite = config.option.markexpr.replace(" ", "-") or "all"
    rows = (f"{seconds:.1f}\t{file}\n" for file, seconds in seconds_by_file.most_common())
    (FOLDER / f"cpu-{suite}.tsv").write_text("".join(rows), "utf-8")


if __name__ == "__main__":
    for report in FOLDER.glob("cpu-*.tsv"):
        for seconds, file in (row.split("\t") for row in report.read_text("utf-8").splitlines()):
            seconds_by_file[file] += float(seconds)
    sys.stdout.write(f"CPU seconds of the costliest files, of {seconds_by_file.total():.0f}:\n")
    for file, seconds in seconds_by_file.most_common(NUM_PRINTED):
        sys.stdout.write(f"{seconds:6.0f}  {file}\n")
