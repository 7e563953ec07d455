"""A run that did not get its CPU cores says so, and checks no time."""

import json
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

import rehearsal
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.processes import cpu_load
from rehearsal.calibration.backend.processes.cpu_load import NO_CORES, CoreSupply, CoreWatch
from rehearsal.calibration.backend.processes.plan_ranks import PlanRanks
from rehearsal.calibration.backend.validating.validation import Validation
from rehearsal.calibration.from_training.measurement_reader import parse_measurement
from rehearsal.calibration.host_resources import count_usable_cores
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.calibration.backend.small_plans import MLP, make_plan
from tests.calibration.backend.test_run_and_validate_commands import CPU_PROFILE

pytest.importorskip("torch")

BUSY = CoreSupply(needed=2, usable=2, load=1.0)
IDLE = CoreSupply(needed=2, usable=2, load=0.1)
WARNING = "the machine was busy: other processes used 1.0 of its 2 CPU cores"
PLAN = make_plan(MLP, cluster__device=str(CPU_PROFILE), cluster__fabric="loopback")
SPIN = "import time\nend = time.process_time() + 0.3\nwhile time.process_time() < end: pass"


@pytest.fixture
def real_proc(monkeypatch):
    if not Path("/proc/stat").exists():
        pytest.skip("needs /proc")
    monkeypatch.setattr(cpu_load, "_PROC", Path("/proc"))


@contextmanager
def report_supplies(*supplies):
    remaining = iter(supplies)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CoreWatch, "finish", lambda *_, **__: next(remaining))
        yield


@pytest.mark.parametrize(
    ("needed", "usable", "load", "is_short", "is_busy"),
    [
        (2, 2, 0.15, False, False),
        (2, 2, 0.5, True, True),
        (8, 128, 100.0, False, False),
        (8, 128, 124.0, True, True),
        (4, 2, 0.0, True, False),
    ],
)
def test_only_load_on_the_needed_cores_counts(needed, usable, load, is_short, is_busy):
    supply = CoreSupply(needed, usable, load)
    assert (supply.is_short, supply.is_busy) == (is_short, is_busy)


def test_the_time_of_descendants_is_own_time_after_they_have_exited(real_proc):
    before = cpu_load._count_own_ticks()
    start_grandchild = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {SPIN!r}])"
    subprocess.run([sys.executable, "-c", start_grandchild], check=True)
    assert cpu_load._count_own_ticks() - before >= 25


def test_the_time_of_another_process_is_load(real_proc, monkeypatch):
    monkeypatch.setattr(cpu_load, "_count_own_ticks", lambda: 0)
    watch = CoreWatch()
    subprocess.run([sys.executable, "-c", SPIN], check=True)
    supply = watch.finish(1)
    assert supply.usable == count_usable_cores()
    assert 0.7 < supply.load <= supply.usable  # whatever else runs, one core was always busy


def test_without_proc_nothing_is_known():
    assert CoreWatch().finish(1) is None


def test_processes_of_one_machine_are_no_load_to_each_other_and_the_worst_machine_counts():
    def gather(_):
        return [
            cpu_load._Usage("a", 1.0, {0: 1.0, 1: 1.0}, 1),
            cpu_load._Usage("a", 1.0, {0: 1.0, 1: 1.0}, 1),
            cpu_load._Usage("b", 0.5, {0: 1.0}, 1),
            cpu_load._Usage("b", 1.0, {1: 1.0}, 1),
        ]

    assert CoreWatch().finish(1, gather) == CoreSupply(needed=2, usable=2, load=0.5)
    assert CoreWatch().finish(1, lambda own: gather(own)[:2]).load == 0


@pytest.mark.parametrize(("num_cores", "is_short"), [(2, True), (8, False)])
def test_sleeping_ranks_need_a_free_core(num_cores, is_short):
    busy_by_core = dict.fromkeys(range(num_cores), 0.0) | {0: 1.0, 1: 0.5}
    supply = CoreWatch().finish(0, lambda _: [cpu_load._Usage("a", 0.5, busy_by_core, 0)])
    assert (supply.load, supply.is_short) == (1.0, is_short)


@pytest.mark.parametrize(
    ("changes", "compute", "demand"),
    [({}, "real", 4), ({"shared_cores": 2}, "real", 2), ({}, "timed", 0)],
)
def test_each_computing_rank_needs_a_core_unless_the_plan_shares_them(changes, compute, demand):
    plan = resolve_plan(PLAN.replace({"gpus_per_node": 4, "data": None} | changes))
    assert PlanRanks(plan, ExecutionOptions(compute=compute)).count_demanded_cores() == demand


@pytest.fixture(scope="module")
def busy_sweep():
    plan = PLAN.replace(data=None)
    with report_supplies(IDLE, BUSY):
        return rehearsal.validate(plan, steps=1, over={"gpus_per_node": [1, 2]})


def test_a_pair_with_a_busy_run_is_not_checked(busy_sweep):
    document = busy_sweep.to_json()
    assert document["verdict"] == "not checked"
    assert list(busy_sweep.details.unchecked_pairs.values()) == [NO_CORES]
    assert document["reversed_pairs"] == document["contradicted_pairs"] == []
    assert [row["got_cores"] for row in busy_sweep.rows] == [True, False]
    assert document["median_error"] == pytest.approx(abs(busy_sweep.rows[0]["error"]))
    assert f"row 2: {WARNING}" in busy_sweep.text()


def test_a_busy_run_has_no_verdict_on_its_time_and_is_not_offered_for_calibration(busy_sweep):
    idle, busy = (Validation([each]) for each in busy_sweep.details.comparisons)
    assert "was not checked" in busy.text()
    assert WARNING in busy.text()
    assert "calibrate" not in busy.text()
    assert "not checked" not in idle.text()
    assert "calibrate" in idle.text()


def test_a_run_on_other_hardware_does_not_also_lack_cores(busy_sweep):
    busy = busy_sweep.details.comparisons[1]
    elsewhere = replace(busy, measured=replace(busy.measured, num_nodes=2))
    assert WARNING not in Validation([elsewhere]).text()


def test_calibration_refuses_a_busy_run(busy_sweep, tmp_path):
    for comparison, is_busy in zip(busy_sweep.details.comparisons, (False, True), strict=True):
        path = tmp_path / "run.json"
        path.write_text(json.dumps(comparison.measured.to_json()))
        defect = parse_measurement(path, resolve_plan(comparison.written)).defect
        assert (defect is not None) == is_busy


def test_run_and_a_collective_warn_of_the_load():
    cluster = {"device": str(CPU_PROFILE), "gpus_per_node": 2, "fabric": "loopback"}
    collective = {"collective": {"pattern": "all-reduce", "size": "4 KiB"}, "cluster": cluster}
    with report_supplies(BUSY, BUSY):
        results = rehearsal.run(PLAN, steps=1), rehearsal.validate(collective, steps=1)
    for result in results:
        assert WARNING in result.text()
        assert WARNING in [finding.text for finding in result.findings]
