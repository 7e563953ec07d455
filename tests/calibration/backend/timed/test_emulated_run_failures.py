"""A failure in a `--compute timed` run is named, exits with code 1, and leaks nothing.

The plan sends for half a minute, and each fault is injected after its ranks start.
"""

import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from contextlib import contextmanager
from pathlib import Path

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.calibration.backend.emulated_network.traffic_shaping import TrafficShaping
from rehearsal.calibration.backend.errors import RankError
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.calibration.backend.timed.runner import run_timed
from rehearsal.simulator.planning.text.toml_writer import toml_value
from tests.calibration.backend.timed.timed_plans import (
    make_all_ranks_job,
    make_plan_mapping,
    needs_emulation,
    network_namespaces,
    pids_with_env_marker,
)
from tests.calibration.backend.worlds import descendant_pids

pytestmark = needs_emulation

LONG_RUN = {"rate": "50 Mbit/s", "model": {"family": "mlp", "widths": [4096] * 3}}
STARTUP_TIME = 2.0  # seconds until the ranks have started sending
TIMEOUT = 5.0
MAX_WAIT = 120.0  # seconds for processes to start or exit; 1 if idle


@pytest.fixture(autouse=True)
def no_leaked_processes():
    """Check that no new process remains, except for the fork server."""
    with LocalWorld(local_slots(1)):
        pass
    initial_pids = descendant_pids()  # some may still be exiting from an earlier test
    yield
    assert _wait_until(lambda: descendant_pids() <= initial_pids)


def _wait_until(condition):
    deadline = time.monotonic() + MAX_WAIT
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


def delayed_fault(inject_fault):
    """Return a run context that calls `inject_fault(network, world)` after startup."""

    @contextmanager
    def context(network, world):
        timer = threading.Timer(STARTUP_TIME, inject_fault, (network, world))
        timer.start()
        yield
        timer.join()

    return context


def error_after_fault(inject_fault):
    """Inject a fault into a run, and return its error message."""
    with pytest.raises(RankError) as caught:
        run_timed(
            make_all_ranks_job(**LONG_RUN),
            link_shape=TrafficShaping(num_retries=2),
            timeout=TIMEOUT,
            make_context=delayed_fault(inject_fault),
        )
    assert caught.value.exit_code == 1
    return str(caught.value)


def rank_pid_in_namespace(pid):
    """Return the pid of the rank inside its host; `pid` is its waiting parent."""
    assert _wait_until(lambda: descendant_pids(pid))
    (rank_pid,) = descendant_pids(pid)
    return rank_pid


def test_error_names_a_killed_rank():
    message = error_after_fault(
        lambda _, world: os.kill(rank_pid_in_namespace(world.pids[1]), signal.SIGKILL)
    )
    assert message == "rank 1 (host 1): was killed by SIGKILL"


def test_error_names_a_hung_rank():
    message = error_after_fault(
        lambda _, world: os.kill(rank_pid_in_namespace(world.pids[2]), signal.SIGSTOP)
    )
    assert message.startswith("rank 2 (host 2): hung")


def test_error_names_a_disconnected_link():
    def unplug(network, _):
        network.set_link(int(network.routed_network.routes([(0, 1)]).for_pair(0)[0][0]), up=False)

    message = error_after_fault(unplug)
    assert message.endswith("disconnected links: host 0 → host 1, host 1 → host 0")


PARENT_SCRIPT = """
import signal, sys
from pathlib import Path
from rehearsal.calibration.backend.timed.runner import run_timed
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan

def print_namespaces(network, world):
    from contextlib import nullcontext
    paths = map(network.namespace_paths, network.hosts)
    print(*{Path(host.net).readlink() for host in paths}, flush=True)
    return nullcontext()

signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in background jobs
job = build_job(resolve_plan(Plan.load(sys.argv[1])), is_folded=False)
run_timed(job, make_context=print_namespaces)
"""


def write_long_plan(folder):
    path = folder / "long.toml"
    lines = []
    for section, content in make_plan_mapping(**LONG_RUN).items():
        scalars = {k: v for k, v in content.items() if not isinstance(v, dict)}
        subtables = {k: v for k, v in content.items() if isinstance(v, dict)}
        lines += [f"[{section}]", *(f"{k} = {toml_value(v)}" for k, v in scalars.items())]
        for name, values in subtables.items():
            lines += [f"[{section}.{name}]"]
            lines += [f"{k} = {toml_value(v)}" for k, v in values.items()]
    path.write_text("\n".join(lines), encoding="utf-8")
    return path


@pytest.mark.parametrize("signal_number", [signal.SIGTERM])  # test_local_world.py has others
def test_killed_parent_leaks_no_process_or_namespace(tmp_path, monkeypatch, signal_number):
    env_marker = f"TIMED_TEST={uuid.uuid4().hex}"
    monkeypatch.setenv(*env_marker.split("="))
    parent = subprocess.Popen(
        [sys.executable, "-c", PARENT_SCRIPT, str(write_long_plan(tmp_path))],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    try:
        with parent.stdout:
            run_namespaces = set(parent.stdout.readline().split())
        assert len(run_namespaces) == 3
        # The namespaces are printed before the forked ranks have entered them.
        assert _wait_until(lambda: run_namespaces <= network_namespaces())
        time.sleep(STARTUP_TIME)
        parent.send_signal(signal_number)
        parent.wait(MAX_WAIT)
    finally:
        parent.kill()  # does nothing if it ended
        parent.wait()
    assert _wait_until(
        lambda: not pids_with_env_marker(env_marker) and not run_namespaces & network_namespaces()
    )


def test_cli_exits_with_code_1_if_a_rank_is_killed(tmp_path):
    flags = ["--network", "emulated", "--compute", "timed"]
    program = subprocess.Popen(
        [sys.executable, "-m", "rehearsal", "run", str(write_long_plan(tmp_path)), *flags],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert _wait_until(lambda: len(namespaced_rank_pids(program.pid)) >= 3)
    time.sleep(STARTUP_TIME)
    os.kill(min(namespaced_rank_pids(program.pid)), signal.SIGKILL)
    _, stderr = program.communicate(timeout=MAX_WAIT)
    assert program.returncode == 1
    assert "was killed by SIGKILL" in stderr
    assert "Traceback" not in stderr


def namespaced_rank_pids(pid):
    """Return the descendants of `pid` that are ranks in their own pid namespace."""
    own_namespace = Path("/proc/self/ns/pid").readlink()
    pids = set()
    for child in descendant_pids(pid):
        try:
            cmdline = Path(f"/proc/{child}/cmdline").read_bytes()
            is_namespaced = Path(f"/proc/{child}/ns/pid").readlink() != own_namespace
        except OSError:
            continue
        if is_namespaced and b"fork_server" in cmdline:
            pids.add(child)
    return pids
