"""Signals and write failures lose no finished work and corrupt no file."""

import os
import pty
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from rehearsal.simulator.cli.program import handle_termination_signals
from rehearsal.simulator.process.atomic_write import AutosavedFile, atomic_write
from tests.paths import ROOT

PLAN = "plans/gpt-small-2cpu.toml"
TIMEOUT = 60  # seconds; generous, since other tests run in parallel
# Each point takes 0.1 s, so that the signal arrives in the middle of the sweep.
SLOW_SWEEP_SCRIPT = """
import importlib, signal, sys, time
signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in background jobs
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # ignored under nohup
sweep = importlib.import_module("rehearsal.simulator.prediction.sweeping.point_evaluation")
predict_point = sweep.predict_point
def slow(*arguments, **options):
    time.sleep(0.1)
    sys.stderr.write("point\\n")
    return predict_point(*arguments, **options)
sweep.predict_point = slow
# Stay in one process, since worker processes would not see the patch.
executor = importlib.import_module("rehearsal.simulator.prediction.sweeping.executor")
executor._MIN_PARALLEL_WORK = 1e9
from rehearsal.simulator.cli import main
main()
"""


def file_names(folder):
    return [path.name for path in folder.iterdir()]


def start_sweep(folder, **options):
    """Start a sweep, wait for a few points, and return the process and CSV path."""
    over = "batch.global=" + ",".join(str(2 * n) for n in range(1, 200))
    csv_path = folder / "table.csv"
    csv_path.write_text("old\n")
    args = ["scale", PLAN, "--over", over, "--csv", str(csv_path)]
    process = subprocess.Popen(
        [sys.executable, "-c", SLOW_SWEEP_SCRIPT, *args],
        stderr=subprocess.PIPE,
        cwd=ROOT,
        text=True,
        **options,
    )
    for _ in range(8):
        assert process.stderr.readline() == "point\n"
    return process, csv_path


def test_sigterm_saves_finished_points_and_exits_with_143(tmp_path):
    process, csv_path = start_sweep(tmp_path, stdout=subprocess.PIPE)
    process.terminate()
    out, err = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 143
    assert "the sweep was interrupted" in out
    assert err.splitlines()[-1] == "interrupted"
    assert csv_path.read_text() == "old\n"
    assert len((tmp_path / "table.partial.csv").read_text().splitlines()) >= 8
    assert sorted(file_names(tmp_path)) == ["table.csv", "table.partial.csv"]


def test_sigkill_leaves_the_old_file_and_a_partial_file(tmp_path):
    process, csv_path = start_sweep(tmp_path, stdout=subprocess.DEVNULL)
    process.kill()
    process.communicate()
    assert csv_path.read_text() == "old\n"
    partial_csv = (tmp_path / "table.partial.csv").read_text()
    assert partial_csv.startswith("batch.global,")
    assert len(partial_csv.splitlines()) > 2


def test_sighup_from_a_closed_terminal_saves_finished_points(tmp_path):
    master_fd, slave_fd = pty.openpty()
    process, csv_path = start_sweep(tmp_path, stdout=slave_fd, start_new_session=True)
    os.close(slave_fd)
    os.close(master_fd)
    process.send_signal(signal.SIGHUP)
    _, stderr = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 129, stderr
    assert csv_path.read_text() == "old\n"
    assert len((tmp_path / "table.partial.csv").read_text().splitlines()) >= 8


def test_signal_during_an_import_gives_the_signal_exit_code(tmp_path):
    kill_self = "import os, signal\nos.kill(os.getpid(), signal.SIGTERM)\nwhile True: pass"
    (tmp_path / "ended.py").write_text(
        "from rehearsal.simulator.cli import commands, program\n"
        f"commands.cli.main = lambda **_: exec({kill_self!r})\n"
        "program.run_program([])\n"
    )
    path = os.pathsep.join([str(ROOT), str(tmp_path)])
    args = [sys.executable, "-m", "ended"]  # the problem occurs only with -m
    completed = subprocess.run(args, env=os.environ | {"PYTHONPATH": path}, check=False)
    assert completed.returncode == 143


def test_ignored_signals_stay_ignored_and_handlers_are_restored():
    previous_handler = signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as under nohup
    try:
        with handle_termination_signals():
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
            assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
    finally:
        signal.signal(signal.SIGHUP, previous_handler)
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


# -- files -----------------------------------------------------------------------------


def test_atomic_write_keeps_file_mode_and_symlinks(tmp_path):
    csv_path, link = tmp_path / "table.csv", tmp_path / "link.csv"
    csv_path.write_text("old")
    csv_path.chmod(0o640)
    link.symlink_to(csv_path)
    with atomic_write(link) as file:
        file.write_text("new")
        assert csv_path.read_text() == "old"
    assert (link.is_symlink(), csv_path.read_text()) == (True, "new")
    assert csv_path.stat().st_mode & 0o777 == 0o640


def test_failed_write_leaves_the_old_file_and_no_temporary_file(tmp_path):
    csv_path = tmp_path / "table.csv"
    csv_path.write_text("old")
    with pytest.raises(OSError, match="full"), atomic_write(csv_path) as file:  # noqa: PT012
        file.write_text("half")
        raise OSError(28, "the disk is full")
    assert (file_names(tmp_path), csv_path.read_text()) == (["table.csv"], "old")


PRINT_AND_WRITE_SCRIPT = """
import sys
from pathlib import Path
from rehearsal.simulator.process.atomic_write import atomic_write
print("a report", flush=True)
with atomic_write(Path(sys.argv[1])) as file:
    file.write_text("a table\\n")
"""


@pytest.mark.parametrize("target", ["/dev/stdout", "/dev/fd/1", ">(cat)"])
def test_atomic_write_to_stdout_or_a_pipe_appends_to_earlier_output(tmp_path, target):
    # A redirected stdout is a regular file that already holds the report.
    result = tmp_path / "result.txt"
    script = f'{{ {sys.executable} -c "$0" {target}; }} > {result}'
    subprocess.run(["bash", "-c", script, PRINT_AND_WRITE_SCRIPT], cwd=ROOT, check=True)
    deadline = time.monotonic() + TIMEOUT
    while result.read_text() != "a report\na table\n":
        assert time.monotonic() < deadline, result.read_text()


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full, which macOS lacks")
def test_atomic_write_to_dev_full_raises_no_space_left():
    with pytest.raises(OSError, match="No space left"):  # noqa: SIM117 - it is last
        with atomic_write(Path("/dev/full")) as file:
            file.write_text("a table")
    assert Path("/dev/full").is_char_device()


def test_autosave_is_rate_limited_and_can_be_removed(tmp_path):
    output, partial_path = AutosavedFile(tmp_path / "a.csv"), tmp_path / "a.partial.csv"
    output.autosave(lambda: "early")
    assert not partial_path.exists()
    time.sleep(0.6)
    output.autosave(lambda: "1")
    output.autosave(lambda: "at once")
    assert partial_path.read_text() == "1"
    output.remove_partial()
    assert not file_names(tmp_path)


def test_incomplete_output_never_replaces_an_existing_file(tmp_path):
    file = tmp_path / "a.csv"
    output = AutosavedFile(file)
    output.finish("some", is_complete=False)
    output.finish("more", is_complete=False)
    assert file.read_text() == "some"
    assert (tmp_path / "a.partial.csv").read_text() == "more"
    output.finish("all", is_complete=True)
    assert file.read_text() == "all"
    assert file_names(tmp_path) == ["a.csv"]
