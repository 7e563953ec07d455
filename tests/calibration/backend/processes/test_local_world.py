"""`LocalWorld` returns its ranks' results, names failing ranks and leaks no processes."""

import os
import signal
import subprocess
import sys
import time
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tests.paths import ROOT

torch = pytest.importorskip("torch.distributed")

from rehearsal.calibration.backend.errors import ExecutionError, RankError  # noqa: E402
from rehearsal.calibration.backend.processes import local_world  # noqa: E402
from rehearsal.calibration.backend.processes.local_world import (  # noqa: E402
    ForkClient,
    LocalWorld,
    WorldTimeouts,
)
from rehearsal.calibration.backend.processes.rank_placement import local_slots  # noqa: E402
from tests.calibration.backend.worlds import (  # noqa: E402
    count_connected_ranks,
    descendant_pids,
    hang_one_rank,
    kill_one_rank,
    launch,
    raise_on_one_rank,
    replace_operator,
    sleep_all,
    stop_one_rank,
    stream_group_timeout,
    sum_of_ranks,
)

SHORT_TIMEOUTS = WorldTimeouts(collective=2.0, heartbeat=4.0)


@pytest.fixture(autouse=True)
def no_leaked_processes():
    """Check that no rank remains; the fork server stays for the next test."""
    launch(sum_of_ranks, 1)
    initial_pids = descendant_pids()  # some may still be exiting from an earlier test
    yield
    deadline = time.monotonic() + 60.0  # milliseconds on an idle machine
    while descendant_pids() - initial_pids and time.monotonic() < deadline:
        time.sleep(0.01)
    assert descendant_pids() <= initial_pids


def test_local_world_returns_a_result_from_every_rank():
    assert [float(value) for value in launch(sum_of_ranks, 3)] == [3.0] * 3


def test_local_world_reuses_its_processes_across_tasks():
    with LocalWorld(local_slots(2)) as world:
        initial_pids = world.pids
        assert [float(value) for value in world.run(sum_of_ranks)] == [1.0, 1.0]
        assert [float(value) for value in world.run(sum_of_ranks)] == [1.0, 1.0]
        assert initial_pids == world.pids


def test_task_starts_only_after_all_ranks_have_connected():
    assert launch(count_connected_ranks, 3) == [3, 3, 3]


def test_operator_survives_its_replacement_by_another_thread():
    assert launch(replace_operator, 1) == [True]


def test_per_stream_process_groups_inherit_the_collective_timeout():
    assert launch(stream_group_timeout, 1, timeouts=WorldTimeouts(collective=42.0)) == [42.0]


def test_error_names_the_raising_rank_and_its_message():
    with pytest.raises(RankError) as caught:
        launch(partial(raise_on_one_rank, victim=2), 4)
    expected_message = "rank 2 (localhost): ValueError: the third layer has no weight"
    assert expected_message == str(caught.value)
    assert "raise_on_one" in caught.value.trace


def test_error_names_a_killed_rank():
    with pytest.raises(RankError) as caught:
        launch(partial(kill_one_rank, victim=1), 3)
    assert str(caught.value) == "rank 1 (localhost): was killed by SIGKILL"


@pytest.mark.parametrize(
    ("task", "location"),
    [(hang_one_rank, " at step 2"), (stop_one_rank, "")],
    ids=["hung", "stopped"],
)
def test_error_names_a_hung_rank_after_its_peers_time_out(task, location):
    with pytest.raises(RankError) as caught:
        launch(partial(task, victim=2), 3, timeouts=SHORT_TIMEOUTS)
    expected_message = f"rank 2 (localhost): hung{location}; the other ranks timed out after 2 s"
    assert expected_message == str(caught.value)


def test_error_names_all_ranks_if_all_hang():
    with pytest.raises(RankError, match=r"rank 0 .*, rank 1 .*: hung; no rank"):
        launch(sleep_all, 2, timeouts=SHORT_TIMEOUTS)


def test_failure_hint_is_appended_to_the_error():
    with pytest.raises(RankError, match="unplugged: link 3"):
        launch(partial(raise_on_one_rank, victim=0), 2, failure_hint=lambda: "unplugged: link 3")


def test_a_start_that_is_interrupted_leaves_no_rank_and_does_not_disturb_the_next(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(ForkClient, "_receive_reply", interrupt)
        with pytest.raises(KeyboardInterrupt):
            launch(sum_of_ranks, 2)
    with pytest.raises(RankError, match=r"rank 1 .* was killed by SIGKILL"):
        launch(partial(kill_one_rank, victim=1), 2)


def test_error_quotes_a_fork_server_that_cannot_start(monkeypatch):
    monkeypatch.setattr(local_world, "_SERVER_MODULE", "no_such_server")
    with (
        closing(ForkClient()) as client,
        pytest.raises(ExecutionError, match="named no_such_server"),
    ):
        client.start(0, 1, *local_slots(1))


PARENT_SCRIPT = """
import signal, sys
from tests.calibration.backend.worlds import sleep_all
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.calibration.backend.processes.local_world import LocalWorld
signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in background jobs
with LocalWorld(local_slots(2)) as world:
    print(*world.pids, flush=True)
    world.run(sleep_all)
"""


@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGINT])
@pytest.mark.parametrize("is_linux", [True, False])
def test_no_rank_outlives_a_killed_parent(signal_number, is_linux):
    test_dir = Path(__file__).parent
    paths = os.pathsep.join([str(ROOT)])
    if not is_linux:
        paths = os.pathsep.join([str(test_dir / "without_linux"), paths])
    process = subprocess.Popen(
        [sys.executable, "-c", PARENT_SCRIPT],
        env={**os.environ, "PYTHONPATH": paths},
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    rank_pids = [int(pid_text) for pid_text in process.stdout.readline().split()]
    descendants = descendant_pids(process.pid)
    assert set(rank_pids) < descendants
    process.send_signal(signal_number)
    process.communicate()
    deadline = time.monotonic() + 5.0
    while any(is_alive(pid) for pid in descendants) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert not [pid for pid in descendants if is_alive(pid)]


def is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2] not in {"Z", "X"}
    except FileNotFoundError:
        return False
