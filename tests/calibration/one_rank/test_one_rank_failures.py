"""A one-rank job keeps what it has measured, whatever happens to its programs."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.paths import ROOT

torch = pytest.importorskip("torch")

from rehearsal.calibration.devices import Device  # noqa: E402
from rehearsal.calibration.one_rank import observers  # noqa: E402
from rehearsal.calibration.one_rank.launching import JobRunner  # noqa: E402
from rehearsal.calibration.one_rank.result_file import parse_result  # noqa: E402

PROGRAM = """
import fcntl, os, shutil, signal
{setup}
import torch

weight = torch.ones(8, requires_grad=True)
optimizer = torch.optim.SGD([weight])
for step in range(1, 100):
    {each_step}
    weight.sum().backward()
    torch.distributed.all_reduce(weight.grad)
    optimizer.step()
"""


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_job(depths, setup="", each_step=""):
    """Return the saved runs of a job whose steps 5 to 7 are timed."""
    runs = [{"program": f"train-{n}.py", "layers": n, "is_host_probe": False} for n in depths]
    for run in runs:
        Path(run["program"]).write_text(PROGRAM.format(setup=setup, each_step=each_step))
    job = {"version": 2, "device": "cpu", "world_size": 2, "ranks_per_node": 2}
    job |= {"arguments": [], "groups": [runs], "settings": {}}
    JobRunner(Path.cwd(), job, [], Path("out.json")).measure(3, is_sequential=False)
    return parse_result(Path("out.json").read_bytes()).runs


def test_depths_that_cannot_share_the_device_run_one_after_the_other(capsys):
    # Like a GPU in exclusive mode, the lock fails while another process holds it.
    runs = run_job([2, 4], "fcntl.flock(os.open('.', 0), fcntl.LOCK_EX | fcntl.LOCK_NB)")

    assert [(len(run.step_times_s), run.failures) for run in runs] == [(3, {})] * 2
    assert "train-4.py failed; running it again alone" in capsys.readouterr().err


def test_steps_are_saved_as_they_finish_and_survive_a_killed_program():
    kill = "shutil.copy('out.json', 'early.json'); os.kill(os.getpid(), signal.SIGKILL)"

    (run,) = run_job([2], each_step=f"if step == 7: {kill}")

    assert len(run.step_times_s) == 2
    assert parse_result(Path("early.json").read_bytes()).runs[0].step_times_s == run.step_times_s
    assert "signal 9" in run.failures["time"]
    assert run.find_defect() is None


def test_observer_that_fails_does_not_stop_the_next():
    setup = "from rehearsal.calibration.one_rank import observers; del observers.Collective"

    (run,) = run_job([2], setup)

    assert run.failures == {"collectives": "NameError: name 'Collective' is not defined"}
    assert "Traceback" in Path(run.log).read_text()
    assert run.passes_peak_bytes > 0


def test_flex_attention_in_a_full_graph_is_timed_and_its_collectives_are_counted():
    setup = (
        "import torch.nn.attention.flex_attention as flex, torch\n"
        "attend = torch.compile(flex.flex_attention, backend='eager', fullgraph=True)"
    )

    (run,) = run_job([2], setup, "attend(*torch.ones(3, 1, 1, 16, 16))")

    assert len(run.step_times_s) == 3
    assert [(row.op, row.bytes, row.calls) for row in run.collectives] == [("all-reduce", 32, 1)]
    assert "only on a GPU" in run.failures["memory"]


def test_fake_collectives_give_finite_values_and_are_counted():
    subprocess.run(
        [sys.executable, "-m", "tests.calibration.one_rank.fake_collective_checks"],
        cwd=ROOT,
        check=True,
    )


def observe(observer, run_passes):
    next(observer)
    run_passes()
    next(observer)
    with pytest.raises(StopIteration) as stop:
        next(observer)
    return stop.value.value


@pytest.mark.parametrize(("has_graphs", "peak"), [(True, 70), (False, 20)])
def test_eager_step_stands_in_for_the_replay_of_a_cuda_graph(monkeypatch, has_graphs, peak):
    device, peaks = Device(), {}
    device.reset_peak_memory = lambda: peaks.update(allocated=10, reserved=50)
    device.peak_memory = lambda: peaks["allocated"]
    device.peak_reserved_memory = lambda: peaks["reserved"]
    device.has_graphs = lambda: has_graphs
    monkeypatch.setattr(observers, "get_device", lambda _: device)
    gpu = observers.Observers("cuda")
    observe(gpu.start("time"), lambda: peaks.update(allocated=70, reserved=75))

    findings = observe(gpu.start("memory"), lambda: peaks.update(allocated=20, reserved=80))

    assert findings == {"passes_peak_bytes": peak, "optimizer_peak_bytes": 10, "reserved_bytes": 80}


def test_profiled_step_gives_the_time_of_each_kernel_class():
    cpu, matrix = observers.Observers("cpu"), torch.ones(64, 64)
    observe(cpu.start("time"), list)

    findings = observe(cpu.start("kernels"), lambda: torch.relu(matrix @ matrix))

    assert {name for name, time in findings["kernels_s"].items() if time} == {"gemm", "elementwise"}
