"""However a command ends: finished work is kept, files are whole, children end too."""

import os
import pty
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from rehearsal.simulator.cli.endings import listening
from rehearsal.simulator.process.writing import Draft, whole_file

ROOT = Path(__file__).parents[2]
PLAN = "plans/gpt-small-2cpu.toml"
PATIENCE = 60  # seconds, where other tests run too
# Points of 0.1 s, so that some are finished when the signal comes.
SLOW = """
import importlib, signal, sys, time
signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in background jobs
signal.signal(signal.SIGHUP, signal.SIG_DFL)  # ignored under nohup
sweep = importlib.import_module("rehearsal.simulator.prediction.sweeping.predicting")
predicted = sweep.predicted
def slow(*arguments, **options):
    time.sleep(0.1)
    sys.stderr.write("point\\n")
    return predicted(*arguments, **options)
sweep.predicted = slow
# Other processes would know nothing of this.
importlib.import_module("rehearsal.simulator.prediction.sweeping.cores")._WORTH = 1e9
from rehearsal.simulator.cli import main
main()
"""


def names(folder):
    return [path.name for path in folder.iterdir()]


def scaling(folder, **options):
    """A command with a few points finished, and the file that it will write."""
    over = "batch.global=" + ",".join(str(2 * n) for n in range(1, 200))
    table = folder / "table.csv"
    table.write_text("old\n")
    words = ["scale", PLAN, "--over", over, "--csv", str(table)]
    program = subprocess.Popen(
        [sys.executable, "-c", SLOW, *words], stderr=subprocess.PIPE, cwd=ROOT, text=True, **options
    )
    for _ in range(8):
        assert program.stderr.readline() == "point\n"
    return program, table


def test_finished_points_are_kept_and_shells_see_the_signal(tmp_path):
    program, table = scaling(tmp_path, stdout=subprocess.PIPE)
    program.terminate()
    out, err = program.communicate(timeout=PATIENCE)
    assert program.returncode == 143
    assert "interrupted after " in out
    assert err.splitlines()[-1] == "interrupted"
    assert table.read_text() == "old\n"
    assert len((tmp_path / "table.partial.csv").read_text().splitlines()) >= 8
    assert sorted(names(tmp_path)) == ["table.csv", "table.partial.csv"]


def test_a_killed_program_leaves_the_old_file_and_a_draft(tmp_path):
    program, table = scaling(tmp_path, stdout=subprocess.DEVNULL)
    program.kill()
    program.communicate()
    assert table.read_text() == "old\n"
    draft = (tmp_path / "table.partial.csv").read_text()
    assert draft.startswith("batch.global,")
    assert len(draft.splitlines()) > 2


def test_a_table_is_kept_when_its_terminal_closes(tmp_path):
    terminal, inside = pty.openpty()
    program, table = scaling(tmp_path, stdout=inside, start_new_session=True)
    os.close(inside)
    os.close(terminal)
    program.send_signal(signal.SIGHUP)
    _, said = program.communicate(timeout=PATIENCE)
    assert program.returncode == 129, said
    assert table.read_text() == "old\n"
    assert len((tmp_path / "table.partial.csv").read_text().splitlines()) >= 8


def test_a_signal_within_an_import_ends_with_its_own_code(tmp_path):
    ends = "import os, signal\nos.kill(os.getpid(), signal.SIGTERM)\nwhile True: pass"
    (tmp_path / "ended.py").write_text(
        "from rehearsal.simulator.cli import commands, program\n"
        f"commands.cli.main = lambda **_: exec({ends!r})\n"
        "program.run_program([])\n"
    )
    path = os.pathsep.join([str(ROOT), str(tmp_path)])
    words = [sys.executable, "-m", "ended"]  # a script ends otherwise
    ended = subprocess.run(words, env=os.environ | {"PYTHONPATH": path}, check=False)
    assert ended.returncode == 143


def test_an_ignored_signal_stays_ignored_and_others_get_their_handler_back():
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as under nohup
    try:
        with listening():
            assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
            assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
    finally:
        signal.signal(signal.SIGHUP, before)
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


# -- files -----------------------------------------------------------------------------


def test_a_file_is_replaced_whole_and_keeps_its_mode_and_links(tmp_path):
    table, link = tmp_path / "table.csv", tmp_path / "link.csv"
    table.write_text("old")
    table.chmod(0o640)
    link.symlink_to(table)
    with whole_file(link) as file:
        file.write_text("new")
        assert table.read_text() == "old"
    assert (link.is_symlink(), table.read_text()) == (True, "new")
    assert table.stat().st_mode & 0o777 == 0o640


def test_a_failure_leaves_the_old_file_and_nothing_beside_it(tmp_path):
    table = tmp_path / "table.csv"
    table.write_text("old")
    with pytest.raises(OSError, match="full"), whole_file(table) as file:  # noqa: PT012
        file.write_text("half")
        raise OSError(28, "the disk is full")
    assert (names(tmp_path), table.read_text()) == (["table.csv"], "old")


PRINTS = """
import sys
from pathlib import Path
from rehearsal.simulator.process.writing import whole_file
print("a report", flush=True)
with whole_file(Path(sys.argv[1])) as file:
    file.write_text("a table\\n")
"""


@pytest.mark.parametrize("target", ["/dev/stdout", "/dev/fd/1", ">(cat)"])
def test_streams_and_pipes_are_written_directly(tmp_path, target):
    # A redirected stdout is a regular file, which has the report already.
    result = tmp_path / "result.txt"
    script = f'{{ {sys.executable} -c "$0" {target}; }} > {result}'
    subprocess.run(["bash", "-c", script, PRINTS], cwd=ROOT, check=True)
    until = time.monotonic() + PATIENCE
    while result.read_text() != "a report\na table\n":
        assert time.monotonic() < until, result.read_text()


def test_a_device_that_is_full_says_so():
    with pytest.raises(OSError, match="No space left"):  # noqa: SIM117 - it is last
        with whole_file(Path("/dev/full")) as file:
            file.write_text("a table")
    assert Path("/dev/full").is_char_device()


def test_a_draft_is_written_now_and_then_and_dropped(tmp_path):
    draft, kept = Draft(tmp_path / "a.csv"), tmp_path / "a.partial.csv"
    draft.keep(lambda: "early")
    assert not kept.exists()
    time.sleep(0.6)
    draft.keep(lambda: "1")
    draft.keep(lambda: "at once")
    assert kept.read_text() == "1"
    draft.drop()
    assert not names(tmp_path)


def test_a_part_never_replaces_an_older_file(tmp_path):
    file = tmp_path / "a.csv"
    draft = Draft(file)
    draft.finish("some", is_whole=False)
    draft.finish("more", is_whole=False)
    assert file.read_text() == "some"
    assert (tmp_path / "a.partial.csv").read_text() == "more"
    draft.finish("all", is_whole=True)
    assert file.read_text() == "all"
    assert names(tmp_path) == ["a.csv"]
