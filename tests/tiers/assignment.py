"""Assign each test case to a tier, from the stored costs alone.

The cases of one function mostly reach the same lines, so a tier takes the first cases of many
functions instead of all cases of a few. All times are CPU seconds on the reference machine.
"""

from collections import defaultdict
from functools import cached_property
from math import ceil
from typing import NamedTuple

from pytest_split.algorithms import DurationBasedChunksAlgorithm

from tests.tiers.costs import sum_costs
from tests.tiers.files import (
    EXTRAS_FILES,
    GATE_FILES,
    GATE_FUNCTIONS,
    MOCK_GPU_FILES,
    NEWEST_RELEASE_FILES,
    OLDEST_RELEASE_FILES,
)

QUICK_BUDGET = 140.0
SMALL_CASE_TIME = 0.25
SMALL_FIRST_CASE_TIME = 0.5
SHARD_BUDGET = 700.0
TOUCHED_BUDGET = 100.0
# A shard on other releases must first install them.
INSTALL_TIME_BY_RELEASES = {"pinned": 0.0, "newest": 200.0, "oldest": 250.0}
_REPORT_TIME = 0.004  # that pytest spends on a case outside its worker


class Shard(NamedTuple):
    """The rotating cases of one CI run, and the releases of the dependencies that they run on."""

    releases: str
    cases: frozenset


class _Unit(NamedTuple):
    """Cases that stay in one shard. To pytest-split, they are one test."""

    nodeid: object
    cases: list


class Tiers:
    """The tiers and shards that follow from a table of costs."""

    def __init__(self, costs):
        self.costs = costs
        self._cases_by_function = defaultdict(list)
        for case in costs:
            if case.file not in MOCK_GPU_FILES:
                self._cases_by_function[case.function].append(case)

    @cached_property
    def quick_cases(self):
        """The cases that finish first if all functions start together, up to the budget."""
        end_times = {}
        for function, cases in self._cases_by_function.items():
            if function.file in EXTRAS_FILES:
                continue
            # Keep the order, because a case may be cheap only after the first has filled a cache.
            time = self.costs[cases[0]].shared
            for case in cases:
                time += self.costs[case].own + _REPORT_TIME
                end_times[case] = time
        selected, fixtures, total = set(), set(), 0.0
        for case in sorted(end_times, key=end_times.get):
            cost = self.costs[case]
            total += cost.own + _REPORT_TIME
            if (case.file, cost.shared) not in fixtures:
                fixtures.add((case.file, cost.shared))
                total += cost.shared
            if total > QUICK_BUDGET:
                break
            selected.add(case)
        return selected

    @cached_property
    def cheap_cases(self):
        """The quick cases, all small ones, and each function's first unless that is costly."""
        selected = set(self.quick_cases)
        for cases in self._cases_by_function.values():
            if sum(self.costs[cases[0]]) < SMALL_FIRST_CASE_TIME:
                selected.add(cases[0])
            for case in cases:
                cost = self.costs[case]
                if cost.own < SMALL_CASE_TIME and cost.shared < SMALL_FIRST_CASE_TIME:
                    selected.add(case)
        return selected

    def get_tier(self, case, *, needs_extras):
        """Return `quick`, `gate`, `small` or `rotating`. An unmeasured case counts as cheap."""
        if case.file in MOCK_GPU_FILES:
            return "rotating"
        is_unmeasured = case not in self.costs
        if not needs_extras and (is_unmeasured or case in self.quick_cases):
            return "quick"
        if case.file in GATE_FILES or case.function.name in GATE_FUNCTIONS:
            return "gate"
        if is_unmeasured or case in self.cheap_cases:
            return "small"
        return "rotating"

    def runs_on(self, releases, case, *, needs_extras):
        """Return whether `make test-all` runs a case on the pinned, newest or oldest releases."""
        if releases == "pinned":
            return True
        if releases == "newest":
            return case.file in NEWEST_RELEASE_FILES
        if case.file in OLDEST_RELEASE_FILES:
            return True
        return not needs_extras and case in self.cheap_cases

    @cached_property
    def shards(self):
        """As many shards as their budget requires, so that more tests never make CI slower."""
        shards = []
        for releases, install_time in INSTALL_TIME_BY_RELEASES.items():
            cases = [case for case in self.costs if self._rotates_on(releases, case)]
            groups = self._split_evenly(cases, SHARD_BUDGET - install_time)
            shards += [Shard(releases, group) for group in groups]
        return shards

    def is_in_shard(self, case, shard):
        """Return whether a shard has a case that runs on the shard's releases."""
        if case in self.costs:
            return case in shard.cases
        # On the pinned releases, an earlier tier has already run it.
        return shard.releases != "pinned"

    def select_touched(self, functions):
        """Return the rotating cases of some functions that CI runs before their shard's turn.

        The cheapest functions come first, and a budget keeps CI short after a wide change.
        """
        groups = []
        for function in sorted(functions):
            cases = self._cases_by_function.get(function, [])
            groups.append([case for case in cases if self._rotates_on("pinned", case)])
        selected = set()
        for cases in sorted(groups, key=lambda cases: sum_costs(cases, self.costs)):
            if sum_costs(selected.union(cases), self.costs) > TOUCHED_BUDGET:
                break
            selected.update(cases)
        return selected

    def _rotates_on(self, releases, case):
        needs_extras = case.file in EXTRAS_FILES
        if releases != "pinned":
            return self.runs_on(releases, case, needs_extras=needs_extras)
        if case.file in MOCK_GPU_FILES:
            return False
        return self.get_tier(case, needs_extras=needs_extras) == "rotating"

    def _split_evenly(self, cases, budget):
        """Split cases into groups of equal cost, without separating the users of a fixture."""
        cases_by_unit = defaultdict(list)
        for case in cases:
            has_costly_fixture = self.costs[case].shared >= SMALL_FIRST_CASE_TIME
            cases_by_unit[case.file if has_costly_fixture else case].append(case)
        units = [_Unit(*entry) for entry in cases_by_unit.items()]
        times = {
            unit.nodeid: sum_costs(unit.cases, self.costs) + _REPORT_TIME * len(unit.cases)
            for unit in units
        }
        if not units:
            return []
        # Consecutive chunks import few files, and a new test moves only their boundaries.
        num_groups = ceil(sum(times.values()) / budget)
        groups = DurationBasedChunksAlgorithm()(num_groups, units, times)
        return [frozenset().union(*(unit.cases for unit in group.selected)) for group in groups]
