"""A command does about as much work per printed row as is stored."""

import pytest

from rehearsal.simulator.planning.tables.synchronization_schemes import SCHEME_SPECS
from tests.work import __main__ as storing
from tests.work import commands
from tests.work.commands import (
    COMMANDS,
    README_COMMANDS,
    STORE_COMMAND,
    SWEEP_BY_SCHEME,
    compare_counts,
    load_counts,
)
from tests.work.counting import PRINTED_ROWS, PROBES, count_work, sum_by_counter


@pytest.fixture(scope="module")
def work_by_command():
    return count_work(COMMANDS)


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_command_does_the_stored_work(command, work_by_command):
    risen, fallen = compare_counts(load_counts()[command], sum_by_counter(work_by_command[command]))
    assert not risen, f"if the answer needs this work, run `{STORE_COMMAND} --allow-more`"
    assert not fallen, f"if that work is gone, and not just uncounted, run `{STORE_COMMAND}`"


@pytest.mark.slow
def test_every_probe_sees_work(work_by_command):
    amounts_by_probe = zip(PROBES, *work_by_command.values(), strict=True)
    assert [probe.target for probe, *amounts in amounts_by_probe if not any(amounts)] == []


def test_every_scheme_has_a_sweep():
    assert SWEEP_BY_SCHEME.keys() == SCHEME_SPECS.keys()


def test_every_command_has_stored_counts():
    assert {"search", "scale"} < {command.split()[1] for command in README_COMMANDS}
    assert list(load_counts()) == list(COMMANDS), f"run `{STORE_COMMAND}`"


def make_totals(messages, rows=1):
    return {PRINTED_ROWS: rows} | ({"messages": messages} if messages else {})


def test_doubling_fails_from_every_count_that_passes():
    stored = make_totals(100)
    passing = [n for n in range(300) if not any(compare_counts(stored, make_totals(n)))]
    assert 50 < min(passing) < 100 < max(passing) < 2 * min(passing)


def test_work_is_compared_per_printed_row():
    assert compare_counts(make_totals(10), make_totals(30, rows=3)) == ([], [])
    assert compare_counts(make_totals(0), make_totals(1)) == (["messages per row: 0 -> 1"], [])


def test_more_work_is_stored_only_on_request(monkeypatch, tmp_path):
    for module in (commands, storing):
        monkeypatch.setattr(module, "COUNTS_FILE", tmp_path / "counts.toml")
    commands.COUNTS_FILE.touch()
    for messages in (100, 10):
        storing.store_counts({"simulate": make_totals(messages)}, allows_more=False)
    with pytest.raises(SystemExit, match="--allow-more"):
        storing.store_counts({"simulate": make_totals(20)}, allows_more=False)
    assert load_counts() == {"simulate": make_totals(10)}
    storing.store_counts({"simulate": make_totals(20)}, allows_more=True)
    assert load_counts() == {"simulate": make_totals(20)}
