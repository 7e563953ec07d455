"""A command does about as much work as is stored."""

import pytest

from rehearsal.simulator.planning.sections.synchronization_schemes import SCHEME_SPECS
from tests.work import __main__ as storing
from tests.work import commands
from tests.work.commands import (
    COMMANDS,
    PYTHON_VERSION,
    README_COMMANDS,
    STORE_COMMAND,
    SWEEP_BY_SCHEME,
    compare_counts,
    load_counts,
)
from tests.work.counting import CALLS, PROBES, START_UP, count_calls, count_work


@pytest.fixture(scope="module")
def work_by_command():
    return count_work(COMMANDS)


@pytest.mark.parametrize("command", [START_UP, *COMMANDS])
def test_command_does_the_stored_work(command, work_by_command):
    stored_python, stored = load_counts()
    risen, fallen = compare_counts(stored[command], work_by_command[command], stored_python)
    assert not risen, f"if the answer needs this work, run `{STORE_COMMAND} --allow-more`"
    assert not fallen, f"if that work is gone, and not just uncounted, run `{STORE_COMMAND}`"
    if stored_python != PYTHON_VERSION:
        pytest.skip(f"only the probes were compared; the calls need Python {stored_python}")


def test_every_probe_sees_work(work_by_command):
    counters = set().union(*work_by_command.values())
    assert {probe.counter for probe in PROBES} <= counters


def test_every_scheme_has_a_sweep():
    assert SWEEP_BY_SCHEME.keys() == SCHEME_SPECS.keys()


def test_every_command_has_stored_counts():
    assert {"search", "scale"} < {command.split()[1] for command in README_COMMANDS}
    _, stored = load_counts()
    assert list(stored) == [START_UP, *COMMANDS], f"run `{STORE_COMMAND}`"


def test_recursive_calls_are_counted_and_built_in_functions_are_not():
    def count_down(number):
        return abs(number) and count_down(number - 1)

    assert count_calls(count_down, 30) - count_calls(count_down, 10) == 20


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        (114, ([], [])),
        (115, (["function calls: 100 -> 115"], [])),
        (86, ([], ["function calls: 100 -> 86"])),
    ],
)
def test_a_change_of_15_percent_fails(calls, expected):
    assert compare_counts({CALLS: 100}, {CALLS: calls}, PYTHON_VERSION) == expected


def test_another_python_compares_only_the_probes():
    risen, _ = compare_counts({CALLS: 1}, {CALLS: 2, "worker steps": 1}, "3.0")
    assert risen == ["worker steps: 0 -> 1"]


def test_more_work_is_stored_only_on_request(monkeypatch, tmp_path):
    for module in (commands, storing):
        monkeypatch.setattr(module, "COUNTS_FILE", tmp_path / "counts.toml")
    commands.COUNTS_FILE.write_text(f'python = "{PYTHON_VERSION}"')
    for calls in (1000, 100, 110):
        storing.store_counts({"simulate": {CALLS: calls}}, allows_more=False)
    with pytest.raises(SystemExit, match="--allow-more"):
        storing.store_counts({"simulate": {CALLS: 120}}, allows_more=False)
    assert load_counts() == (PYTHON_VERSION, {"simulate": {CALLS: 100}})
    storing.store_counts({"simulate": {CALLS: 120}}, allows_more=True)
    assert load_counts() == (PYTHON_VERSION, {"simulate": {CALLS: 120}})
