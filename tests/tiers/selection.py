"""A pytest plugin that runs the tiers that `--tier` names, and says what it left out."""

import sys
from collections import Counter
from functools import cached_property
from importlib import import_module

import pytest

from tests.tiers.costs import Case
from tests.tiers.files import (
    EXTRAS_FILES,
    GATE_FILES,
    NEWEST_RELEASE_FILES,
    OLDEST_RELEASE_FILES,
)
from tests.tiers.history import find_touched_functions, get_shard_number

TIER_CHOICES = ("quick", "gate", "small", "shard", "changed")
COLLECTED_ITEMS = pytest.StashKey[list]()
# Importing one of these takes seconds in each worker.
_HEAVY_MODULES = {"torch", "transformers", "diffusers", "ray", "faiss"}


def needs_extras(item):
    return item.get_closest_marker("extras") is not None


class Selection:
    """Selects some tiers, or all if none is named, of the cases that run on some releases."""

    def __init__(self, tiers, names, releases):
        self.tiers = tiers
        self._names = set(names)
        self._releases = releases
        self._counts = Counter()
        self._reporter = None
        self._forbidden_modules = set(_HEAVY_MODULES)

    @cached_property
    def shard(self):
        shards = self.tiers.shards
        return shards[get_shard_number(len(shards)) - 1]

    @cached_property
    def touched_functions(self):
        return find_touched_functions()

    @cached_property
    def touched_cases(self):
        return self.tiers.select_touched(self.touched_functions)

    def imports(self, file):
        """Return whether a test file can have selected cases."""
        if self._releases == "newest":
            return file in NEWEST_RELEASE_FILES
        if self._releases == "oldest":
            return file in OLDEST_RELEASE_FILES or file not in EXTRAS_FILES
        if self._names == {"quick"}:
            return file not in EXTRAS_FILES
        if self._names == {"shard"}:
            return any(case.file == file for case in self.shard.cases | self.touched_cases)
        return True

    def selects(self, case, *, needs_extras):
        """Return whether this run includes a case."""
        if not self.tiers.runs_on(self._releases, case, needs_extras=needs_extras):
            return False
        tier = self.tiers.get_tier(case, needs_extras=needs_extras)
        if not self._names or tier in self._names:
            return True
        if "changed" in self._names:
            return case not in self.tiers.costs or case.function in self.touched_functions
        if "shard" not in self._names:
            return False
        if self.shard.releases == self._releases and self.tiers.is_in_shard(case, self.shard):
            return True
        return self._releases == "pinned" and case in self.touched_cases

    def pytest_sessionstart(self, session):
        self._reporter = session.config.pluginmanager.get_plugin("terminalreporter")
        if self._names == {"quick"}:
            # `make test` installs no extras, and a skip would hide a missing mark.
            pytest.importorskip = lambda name, *_, **__: import_module(name)

    def pytest_ignore_collect(self, collection_path):
        # Skip whole folders too: without torch, its folder's conftest.py blocks the module in a
        # way that breaks recent releases of SciPy.
        paths = collection_path.rglob("*.py") if collection_path.is_dir() else [collection_path]
        files = [path.name for path in paths if path.match("test_*.py")]
        if files and not any(map(self.imports, files)):
            return True
        return None  # False would overrule other plugins

    def pytest_collection_modifyitems(self, config, items):
        selected, deselected = [], []
        for item in items:
            case = Case.from_node_id(item.nodeid)
            if self.selects(case, needs_extras=needs_extras(item)):
                selected.append(item)
            else:
                deselected.append(item)
        config.hook.pytest_deselected(items=deselected)
        items[:] = sorted(selected, key=_get_position)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self):
        result = yield  # by now, the test has removed any stand-ins for these modules
        if self._names == {"quick"}:
            imported = {name for name in self._forbidden_modules if sys.modules.get(name)}
            self._forbidden_modules -= imported  # later tests are not at fault
            assert not imported, f"a test that imports {imported} needs the mark `extras`"
        return result

    def pytest_runtest_logreport(self, report):
        if report.failed and self._reporter:  # the summary may be many minutes away
            self._reporter.write(f"\nFAILED {report.nodeid}\n")
        if report.when == "setup":
            is_measured = Case.from_node_id(report.nodeid) in self.tiers.costs
            self._counts["measured" if is_measured else "unmeasured"] += 1

    def pytest_sessionfinish(self, session, exitstatus):
        may_be_empty = self._names & {"shard", "changed"}
        if may_be_empty and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter, config):
        if config.option.store_costs or config.option.collectonly:
            return
        num_left_out = len(self.tiers.costs) - self._counts["measured"]
        terminalreporter.line(f"Left out {num_left_out:,} cases, which `make test-all` runs.")
        if num_unmeasured := self._counts["unmeasured"]:
            terminalreporter.line(f"Cases without a cost: {num_unmeasured}. Run `make costs`.")


def _get_position(item):
    """Put the likeliest failures first, and then the long files, so that workers end together."""
    file = item.path.name
    if file in GATE_FILES:
        return GATE_FILES.index(file)
    return len(GATE_FILES) if file in EXTRAS_FILES else len(GATE_FILES) + 1
