"""A pytest plugin that measures the CPU time of each case, for `--store-costs`.

pytest-split stores wall time, which misjudges tests that wait or start ranks, and changes with the
load. It would also charge a shared fixture to whichever case comes first.
"""

import fcntl
import resource
import tomllib
from contextlib import suppress
from statistics import median
from time import perf_counter, process_time

import psutil
import pytest

from tests.tiers import costs
from tests.tiers.costs import Case, Cost
from tests.tiers.files import find_files
from tests.tiers.selection import COLLECTED_ITEMS

# The reference machine is one core of a busy 2 GHz Xeon, with Python 3.11.
_REFERENCE_JOB_TIME = 0.04
_REFERENCE_DOCUMENT = "".join(f"key{index} = [{index}, 'text']\n" for index in range(2000))
_REFERENCE_INTERVAL = 5.0
_CHILDREN_INTERVAL = 0.1  # listing processes takes longer than most cases


def time_reference_job():
    start = process_time()
    tomllib.loads(_REFERENCE_DOCUMENT)
    return process_time() - start


def measure_children():
    """Return the CPU time of all descendants, including those that outlive a test [s]."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    total = usage.ru_utime + usage.ru_stime
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            total += sum(child.cpu_times()[:4])
    return total


def merge_costs(stored, measured, collected):
    """Return the updated table. `collected` has all cases of some files, in their order."""
    merged = stored | measured
    other_files = set(find_files("**/test_*.py")) - {case.file for case in collected}
    cases = [*collected, *(case for case in merged if case.file in other_files)]
    return {case: merged[case] for case in cases if case in merged}


class Measurement:
    """Measures the cases that run in this process, and adds them to the table at the end."""

    def __init__(self):
        self._costs = {}
        self._fixture_times = {}
        self._total_fixture_time = 0.0
        self._outcomes = set()
        self._reference_times = [time_reference_job() for _ in range(3)]
        self._children_time = measure_children()
        self._last_reference_job = self._last_listing = perf_counter()

    def _read_clock(self):
        if perf_counter() - self._last_listing > _CHILDREN_INTERVAL:
            self._children_time = measure_children()
            self._last_listing = perf_counter()
        return process_time() + self._children_time

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        start = self._read_clock()
        value = yield
        time = max(0.0, self._read_clock() - start)
        self._total_fixture_time += time
        if fixturedef.scope != "session":  # every run pays for those anyway
            self._fixture_times[fixturedef.func.__module__, fixturedef.argname] = time
        return value

    def pytest_runtest_logreport(self, report):
        self._outcomes.add(report.outcome)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        if perf_counter() - self._last_reference_job > _REFERENCE_INTERVAL:
            self._reference_times.append(time_reference_job())
            self._last_reference_job = perf_counter()
        self._outcomes.clear()
        start = self._read_clock() - self._total_fixture_time
        result = yield
        own = max(0.0, self._read_clock() - self._total_fixture_time - start)
        fixtures = [(item.module.__name__, name) for name in item.fixturenames]
        shared = sum(self._fixture_times.get(fixture, 0.0) for fixture in fixtures)
        # A case that fails or skips here may be costly where it runs to its end.
        if self._outcomes == {"passed"}:
            self._costs[Case.from_node_id(item.nodeid)] = Cost(own, shared)
        return result

    def pytest_sessionfinish(self, session):
        config = session.config
        scale = _REFERENCE_JOB_TIME / median(self._reference_times)
        measured = {
            case: Cost(scale * cost.own, scale * cost.shared) for case, cost in self._costs.items()
        }
        collected = []
        if not config.getoption("lf", False) and not any("::" in path for path in config.args):
            items = config.stash.get(COLLECTED_ITEMS, [])
            collected = [Case.from_node_id(item.nodeid) for item in items]
        with costs.COSTS_FILE.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # each worker adds its own cases
            costs.store_costs(merge_costs(costs.load_costs(), measured, collected))
