"""The progress line: only on a terminal, after a delay, and cleared at the end."""

import io
import sys
import time
from contextlib import redirect_stderr, redirect_stdout

import click
import pytest

from rehearsal.simulator.cli.commands import cli, run_command
from rehearsal.simulator.process.progress import Heartbeat, Progress


class FakeTerminal(io.StringIO):
    """A one-line terminal in which carriage returns overwrite the text."""

    def isatty(self) -> bool:
        return True

    @property
    def line(self) -> str:
        visible = ""
        for text in self.getvalue().split("\r"):
            visible = text + visible[len(text) :]
        return visible.rstrip()


class FakeClock:
    """A clock that advances only when a test sets it."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch):
    clock = FakeClock()
    monkeypatch.setattr("rehearsal.simulator.process.progress.monotonic", clock)
    monkeypatch.setattr("tqdm.std.time", clock)
    return clock


@pytest.fixture
def screen():
    return FakeTerminal()


def test_progress_line_is_hidden_for_the_first_second(clock, screen):
    with redirect_stderr(screen), Progress("scaling", 10) as progress:
        clock.now += 0.9
        progress.update(5)
    assert screen.getvalue() == ""


def test_progress_line_is_hidden_if_the_stream_is_not_a_terminal(clock):
    stream = io.StringIO()
    with redirect_stderr(stream), Progress("scaling", 10) as progress:
        clock.now += 60.0
        progress.update(5)
    assert stream.getvalue() == ""


def test_progress_line_shows_the_rate_and_remaining_time(clock, screen):
    with redirect_stderr(screen), Progress("scaling", 10) as progress:
        clock.now += 4.0  # 4 s for 2 of 10: the other 8 take 16 s
        progress.update(2, "nodes = 8")
        assert screen.line == "scaling:  20%|##        | 2/10 [00:04<00:16, nodes = 8]"


def test_cached_items_do_not_count_for_the_rate(clock, screen):
    with redirect_stderr(screen), Progress("scaling", 10) as progress:
        clock.now += 4.0  # 4 s for 2 of the 6 that were left
        progress.update(6, num_cached=4)
        assert screen.line == "scaling:  60%|######    | 6/10 [00:04<00:08]"


def test_shorter_line_overwrites_a_longer_one_completely(clock, screen):
    with redirect_stderr(screen), Progress("scaling", 10) as progress:
        clock.now += 4.0
        progress.update(0, "a long description of a point")
        clock.now += 4.0
        progress.update(0)
        assert screen.line == "scaling:   0%|          | 0/10 [00:08<?]"
        clock.now += 4.0
        progress.update(0, "in between")
        assert screen.line == "scaling:   0%|          | 0/10 [00:12<?, in between]"


def test_progress_line_is_not_redrawn_within_the_refresh_interval(clock, screen):
    with redirect_stderr(screen), Progress("scaling", 10) as progress:
        clock.now += 4.0
        progress.update(1)
        output = screen.getvalue()
        clock.now += 0.05
        progress.update(2)
        assert screen.getvalue() == output


def test_progress_line_is_cleared_even_after_an_exception(clock, screen):
    def interrupted_work() -> None:
        with redirect_stderr(screen), Progress("scaling", 10) as progress:
            clock.now += 4.0
            progress.update(1, "nodes = 8")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted_work()
    assert screen.line == ""
    assert screen.getvalue().endswith("\r")


def test_progress_line_is_truncated_to_the_terminal_width(clock, screen, monkeypatch):
    monkeypatch.setenv("COLUMNS", "60")
    with redirect_stderr(screen), Progress("scaling", 10) as progress:
        clock.now += 4.0
        progress.update(1, "x" * 200)
        assert len(screen.line) == 59


@pytest.fixture
def short_delays(monkeypatch):
    monkeypatch.setattr("rehearsal.simulator.process.progress._INITIAL_DELAY", 0.001)
    monkeypatch.setattr("rehearsal.simulator.process.progress._TICK_INTERVAL", 0.001)
    monkeypatch.setattr("rehearsal.simulator.process.progress._REFRESH_INTERVAL", 0)


def wait_for(screen, text):
    deadline = time.monotonic() + 60
    while text not in screen.line:
        assert time.monotonic() < deadline
        time.sleep(0.001)


@pytest.mark.usefixtures("short_delays")
def test_command_output_clears_the_elapsed_time_line(monkeypatch):
    screen, stdout = FakeTerminal(), io.StringIO()

    @click.command
    def slow():
        wait_for(screen, "simulate slow [")
        click.echo("a note", err=True)
        click.echo("{}")

    monkeypatch.setitem(cli.commands, "slow", slow)
    with redirect_stderr(screen), redirect_stdout(stdout):
        assert run_command(["slow"]) == 0
        assert (sys.stdout, sys.stderr) == (stdout, screen)
    assert stdout.getvalue() == "{}\n"
    lines = [FakeTerminal(text).line for text in screen.getvalue().split("\n")]
    assert lines == ["a note", ""]


@pytest.mark.usefixtures("short_delays")
def test_elapsed_time_line_pauses_while_a_progress_line_is_shown():
    screen = FakeTerminal()
    with redirect_stderr(screen), Heartbeat("simulate scale"):
        wait_for(screen, "simulate scale [")
        with Progress("scaling", 10) as progress:
            time.sleep(0.01)
            progress.update(0)
            time.sleep(0.01)
            assert screen.line.startswith("scaling:   0%|          | 0/10 [")
        wait_for(screen, "simulate scale [")
    assert not screen.line


@pytest.mark.usefixtures("short_delays")
def test_elapsed_time_line_is_hidden_if_stderr_is_not_a_terminal():
    with redirect_stderr(io.StringIO()) as log, Heartbeat("simulate predict"):
        time.sleep(0.01)
    assert log.getvalue() == ""
