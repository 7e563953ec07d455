"""The tiers keep their budgets, and a rotation of the shards leaves out no case."""

import os
import subprocess
import sys
from collections import Counter
from statistics import mean

import pytest

from tests.paths import TESTS_DIR
from tests.tiers import assignment, costs, history
from tests.tiers.__main__ import describe_rotation, list_targets
from tests.tiers.assignment import INSTALL_TIME_BY_RELEASES, Shard, Tiers
from tests.tiers.costs import Case, Cost, load_costs, sum_costs
from tests.tiers.files import GATE_FUNCTIONS, MOCK_GPU_FILES, find_files
from tests.tiers.history import find_changed_names, find_touched_functions, get_shard_number
from tests.tiers.selection import COLLECTED_ITEMS, Selection, needs_extras

MAX_UNMEASURED = 200


@pytest.fixture(scope="module")
def tiers():
    return Tiers(load_costs())


@pytest.fixture
def collected_cases(request):
    """Whether each case needs extras. The gate collects all that `make test-all` does."""
    items = request.config.stash[COLLECTED_ITEMS]
    return {Case.from_node_id(item.nodeid): needs_extras(item) for item in items}


def select(tiers, names, releases, cases, shard=None, *, touched=()):
    """Return the cases that pytest runs with these options."""
    selection = Selection(tiers, names, releases)
    selection.shard = shard
    selection.touched_functions = set(touched)
    files = set(filter(selection.imports, {case.file for case in cases}))
    return [
        case
        for case, extras in cases.items()
        if case.file in files and selection.selects(case, needs_extras=extras)
    ]


@pytest.mark.extras  # to collect every file
@pytest.mark.parametrize("releases", INSTALL_TIME_BY_RELEASES)
def test_ci_reaches_every_case_of_test_all_once_per_rotation(tiers, collected_cases, releases):
    runs = Counter()
    if releases == "pinned":
        expected = {case for case in collected_cases if case.file not in MOCK_GPU_FILES}
        runs.update(select(tiers, ["quick"], releases, collected_cases))
        runs.update(select(tiers, ["gate", "small"], releases, collected_cases))
    else:
        expected = set(select(tiers, [], releases, collected_cases))
    if releases == "newest":
        assert expected >= {case for case in collected_cases if case.file in MOCK_GPU_FILES}
    for shard in tiers.shards:
        if shard.releases == releases:
            runs.update(select(tiers, ["shard"], releases, collected_cases, shard))
    assert runs.keys() == expected
    assert [case for case in runs if runs[case] > 1 and case in tiers.costs] == []


@pytest.mark.extras  # to collect every file
def test_few_cases_lack_a_cost(tiers, collected_cases):
    """They run outside the budgets, so they must not pile up."""
    num_unmeasured = len(collected_cases.keys() - tiers.costs.keys())
    assert num_unmeasured <= MAX_UNMEASURED, "run `make costs`"


def test_no_case_is_named_after_a_path_of_this_checkout(collected_cases):
    """Its cost would be unknown in every other checkout."""
    assert [case for case in collected_cases if f"[{TESTS_DIR.parent}/" in case.name] == []


def test_no_rotating_case_takes_over_an_eighth_of_a_shard(tiers):
    limit = assignment.SHARD_BUDGET / 8
    for shard in tiers.shards:
        too_costly = [case for case in shard.cases if sum(tiers.costs[case]) > limit]
        assert too_costly == [], "use a smaller plan, or split these into several cases"


def test_shards_cost_about_the_same(tiers):
    for releases, install_time in INSTALL_TIME_BY_RELEASES.items():
        shards = [shard for shard in tiers.shards if shard.releases == releases]
        times = [install_time + sum_costs(shard.cases, tiers.costs) for shard in shards]
        # A shard may exceed its share by its last case, or by all users of one fixture.
        assert max(times) < 1.2 * min(mean(times), assignment.SHARD_BUDGET)


@pytest.mark.parametrize("package", ["simulator", "models", "topologies", "calibration"])
def test_every_package_has_quick_tests(tiers, package):
    files = set(find_files(f"{package}/**/test_*.py"))
    assert sum(case.file in files for case in tiers.quick_cases) > 100


def test_names_identify_test_files_and_the_functions_of_the_gate(tiers):
    files = find_files("**/test_*.py")
    assert len(files) == len(set(files))
    assert GATE_FUNCTIONS.issubset(case.function.name for case in tiers.costs)


def test_cost_decides_the_tier(monkeypatch):
    monkeypatch.setattr(assignment, "QUICK_BUDGET", 0.3)
    rows = [
        ("test_many[0]", Cost(0.1), "quick"),
        ("test_many[1]", Cost(0.1), "small"),
        ("test_single", Cost(0.15), "quick"),
        ("test_medium[0]", Cost(0.4), "small"),
        ("test_medium[1]", Cost(0.4), "rotating"),
        ("test_with_a_costly_fixture", Cost(0.0, shared=5.0), "rotating"),
        ("test_new", None, "quick"),
    ]
    tiers = Tiers({Case("test_a.py", name): cost for name, cost, _ in rows if cost})
    for name, _, expected in rows:
        assert tiers.get_tier(Case("test_a.py", name), needs_extras=False) == expected, name
    assert tiers.get_tier(Case("test_a.py", "test_single"), needs_extras=True) == "small"


def test_the_users_of_a_costly_fixture_stay_in_one_shard():
    time = assignment.SHARD_BUDGET / 3
    together = {Case("test_a.py", f"test[{index}]"): Cost(time, 2.0) for index in range(4)}
    apart = {Case("test_b.py", "test"): Cost(time)}
    assert [shard.cases for shard in Tiers(together | apart).shards] == [{*together}, {*apart}]


def test_the_cheapest_touched_tests_run_in_the_turn_of_another_shard(monkeypatch):
    monkeypatch.setattr(assignment, "QUICK_BUDGET", 0.0)
    time = assignment.TOUCHED_BUDGET / 5
    cheap = [Case("test_b.py", f"test_cheap[{index}]") for index in range(2)]
    costly, untouched = Case("test_a.py", "test_costly"), Case("test_b.py", "test_untouched")
    mock_gpu = Case(MOCK_GPU_FILES[0], "test_needs_another_torch")
    tiers = Tiers(
        dict.fromkeys([*cheap, untouched, mock_gpu], Cost(time)) | {costly: Cost(4 * time)}
    )
    shard = Shard("oldest", frozenset())
    cases = dict.fromkeys(tiers.costs, False)
    touched = [cheap[0].function, costly, mock_gpu]
    assert select(tiers, ["shard"], "pinned", cases, shard, touched=touched) == cheap
    assert list_targets(shard, cheap) == ["test-pinned", "test-oldest"]
    assert list_targets(shard, []) == ["test-oldest"]


def test_measuring_takes_every_new_or_touched_case_whatever_its_cost():
    new, touched, other = (Case("test_a.py", f"test_{name}") for name in "abc")
    tiers = Tiers(dict.fromkeys([touched, other], Cost(2 * assignment.TOUCHED_BUDGET)))
    cases = dict.fromkeys([new, touched, other], False)
    assert select(tiers, ["changed"], "pinned", cases, touched=[touched]) == [new, touched]


MODULE = """
SIZES = [1]
SIZES.append(2)
def plan(): return SIZES
def test_plan(plan): assert 3
@parametrize("x", [4])
def test_other(x): pass  # 5
"""


@pytest.mark.parametrize(
    ("edited", "expected"),
    [
        ("1", {"SIZES", "plan", "test_plan"}),
        ("2", {"SIZES", "plan", "test_plan"}),
        ("3", {"test_plan"}),
        ("4", {"test_other"}),
        ("5", set()),
    ],
)
def test_an_edit_touches_the_tests_that_depend_on_it(edited, expected):
    assert find_changed_names(MODULE, MODULE.replace(edited, "0")) == expected


def enter_checkout(folder, monkeypatch):
    monkeypatch.setattr(history, "ROOT", folder)
    monkeypatch.setattr(history, "COSTS_FILE", folder / "costs.json")


def run_git(folder, *arguments):
    git = ["git", "-C", folder, "-c", "user.name=test", "-c", "user.email=test@localhost"]
    subprocess.run([*git, *arguments], check=True, capture_output=True)


def commit(folder, path, text):
    (folder / path).write_text(text)
    run_git(folder, "add", ".")
    run_git(folder, "commit", "-m", path)


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A repository with two commits: a test file, and then its costs."""
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)  # in a hook, these would point at the real checkout
    monkeypatch.delenv("SHARD", raising=False)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    folder = tmp_path / "checkout"
    (folder / "tests/moved").mkdir(parents=True)
    run_git(folder, "init")
    commit(folder, "tests/test_a.py", MODULE)
    commit(folder, "costs.json", "1")
    enter_checkout(folder, monkeypatch)
    return folder


def test_tests_count_as_touched_until_costs_are_committed(checkout):
    (checkout / "tests/test_a.py").unlink()
    commit(checkout, "tests/moved/test_a.py", MODULE.replace("3", "0"))
    assert find_touched_functions() == {Case("test_a.py", "test_plan")}
    commit(checkout, "costs.json", "2")
    (checkout / "tests/test_b.py").write_text("def test_new(): pass")
    assert find_touched_functions() == {Case("test_b.py", "test_new")}


def test_each_commit_gives_the_next_shard_its_turn(checkout, monkeypatch):
    assert get_shard_number(3) == 3
    commit(checkout, "notes.txt", "")
    assert get_shard_number(3) == 1
    monkeypatch.setenv("SHARD", "3")
    assert get_shard_number(3) == 3


def test_a_shallow_clone_takes_the_first_shard_and_its_uncommitted_tests(
    checkout, tiers, monkeypatch
):
    commit(checkout, "notes.txt", "")
    run_git(checkout.parent, "clone", "--depth=1", checkout.as_uri(), "shallow")
    clone = checkout.with_name("shallow")
    enter_checkout(clone, monkeypatch)
    (clone / "tests/test_a.py").write_text(MODULE.replace("4", "0"))
    assert get_shard_number(5) == 1
    assert find_touched_functions() == {Case("test_a.py", "test_other")}
    assert "so it takes the first" in describe_rotation(tiers, 1)


@pytest.mark.parametrize("has_git", [True, False])
def test_an_archive_takes_the_first_shard_and_says_so(checkout, tiers, monkeypatch, has_git):
    """It lies inside another repository, whose commits must not count."""
    enter_checkout(checkout / "tests", monkeypatch)
    if not has_git:
        monkeypatch.setenv("PATH", "")
    assert get_shard_number(5) == 1
    assert find_touched_functions() == set()
    description = describe_rotation(tiers, 1)
    assert "so it takes the first" in description
    assert "no test counts as touched" in description


@pytest.mark.parametrize("value", ["0", "7", "x"])
def test_an_unknown_shard_is_refused(value, monkeypatch):
    monkeypatch.setenv("SHARD", value)
    with pytest.raises(pytest.UsageError, match="from 1 to 6"):
        get_shard_number(6)


MEASURED_TESTS = """
import pathlib, subprocess, sys, time, pytest
from tests.tiers import costs
costs.COSTS_FILE = pathlib.Path("costs.json")
SPIN = "import time\\nend = time.process_time() + 0.3\\nwhile time.process_time() < end: pass"
@pytest.fixture(scope="module")
def shared(): exec(SPIN)
def test_first(shared): pass
def test_second(shared): time.sleep(0.3)
def test_child(): subprocess.run([sys.executable, "-Sc", SPIN])
def test_skipped(): pytest.skip()
"""


@pytest.mark.extras
def test_a_cost_has_children_and_shared_fixtures_but_no_waiting(tmp_path, monkeypatch):
    monkeypatch.setattr(costs, "COSTS_FILE", tmp_path / "costs.json")
    costs.store_costs(
        {Case("test_a.py", name): Cost(7.0) for name in ("test_skipped", "test_gone")}
    )
    (tmp_path / "test_a.py").write_text(MEASURED_TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--store-costs"]
    environment = os.environ | {"PYTHONPATH": str(TESTS_DIR.parent)}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    first, second, child, skipped = load_costs().values()
    assert first.shared == second.shared
    assert max(first.own, second.own) < first.shared / 2 < child.own
    assert skipped == Cost(7.0)
