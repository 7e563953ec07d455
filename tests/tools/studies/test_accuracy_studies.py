"""Accuracy studies draw random plans, run them on emulated hosts, and can be resumed."""

import time
import tomllib
from contextlib import nullcontext
from itertools import pairwise
from random import Random

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.units import parse_quantity
from tests.calibration.backend.timed.timed_plans import needs_emulation
from tools.studies import (
    comm_cpu_cost,
    real_kernel_plans,
    results_file,
    sleep_kernel_plans,
)
from tools.studies.comm_cpu_cost import saturate_cores
from tools.studies.real_kernel_plans import sample_plan
from tools.studies.study_records import (
    SampledPlan,
    StudyMeasurement,
    StudyRow,
    load_rows,
    merge_for_resume,
)

NETWORK = {"topology": "star", "link": "ethernet-1", "bandwidth": "200 Mbit/s", "multipath": "one"}
SMALL_PLAN = {
    "model": {"family": "mlp", "widths": [64, 64, 64]},
    "batch": {"global": 24, "micro": 8},
    "synchronization": {"algorithm": "tree", "overlap": False, "ring_order": "rank"},
    "training": {"precision": "fp32", "optimizer": "momentum"},
    "cluster": {
        "device": "emulated-cpu.toml",
        "profile": "emulated-cpu.toml",
        "shared_cores": 2,
        "nodes": 3,
        "network": NETWORK,
    },
}


@pytest.fixture(scope="module")
def profile_dir(tmp_path_factory):
    """A directory with a toy-size profile of this machine."""
    directory = tmp_path_factory.mktemp("profile")
    real_kernel_plans.write_profile(directory, grid="toy")
    return directory


def test_study_calibration_profile_has_measured_kernels_and_emulated_link_constants(profile_dir):
    profile = tomllib.loads((profile_dir / "emulated-cpu.toml").read_text())
    assert profile["kernels"]["fp32"]["points"]
    assert set(profile["links"]) == {"ethernet-1"}
    assert int(profile["conditions"]["processes"]) >= 1
    assert comm_cpu_cost.load_cpu_cost().items() <= profile["links"]["ethernet-1"].items()


def test_cpu_cost_fit_recovers_per_byte_and_per_message_costs_despite_an_outlier():
    """The data has 10 ns per byte and 1 ms per message, and one outlier."""
    cpu_costs = [
        comm_cpu_cost.CommCpuCost(
            "", "", "", num_messages, num_bytes, 2.0, 1e-3 * num_messages + 1e-8 * num_bytes, 0.0
        )
        for num_messages, num_bytes in ((100, 1e7), (10, 2e7), (500, 1.5e7), (20, 5e7), (300, 1e6))
    ]
    cpu_costs.append(cpu_costs[0]._replace(cpu_time=1.9))
    constants = comm_cpu_cost.fit_cpu_cost(cpu_costs)
    assert parse_quantity(constants["core_rate"], "B/s") == pytest.approx(1e8, rel=0.05)
    assert parse_quantity(constants["core_message"], "s") == pytest.approx(1e-3, rel=0.1)


class FakeBusyLoops:
    """Busy loops on two cores that run at 3/4 speed while other processes send."""

    num_cores = 2

    def count_completed(self, timestamps):
        """Return the kernels completed in each interval."""
        durations = [end - start for start, end in pairwise(timestamps)]
        return [durations[0], 0.75 * durations[1], durations[2]]


@needs_emulation
def test_cpu_cost_of_sending_equals_the_cpu_time_that_busy_loops_lose(monkeypatch):
    """A broadcast sends the full buffer per message, and a ring of two sends half.

    Busy loops at three quarters of their rate have lost half of one of two cores.
    """
    monkeypatch.setattr(comm_cpu_cost, "saturate_cores", lambda: nullcontext(FakeBusyLoops()))
    cpu_costs = list(comm_cpu_cost.measure_cpu_costs(("500 Mbit/s",), duration=0.02))
    message_bytes = {
        (cpu_cost.pattern, cpu_cost.size): cpu_cost.bytes_sent / cpu_cost.num_messages
        for cpu_cost in cpu_costs
    }
    assert message_bytes["broadcast", "500 kB"] == 500_000
    assert message_bytes["all-reduce", "500 kB"] == 250_000
    for cpu_cost in cpu_costs:
        assert cpu_cost.cpu_time == pytest.approx(0.5 * cpu_cost.duration)
        assert cpu_cost.drift == pytest.approx(0.0, abs=1e-9)


def test_saturate_cores_keeps_completing_kernels_while_it_is_active():
    with saturate_cores() as busy_loops:
        start = time.monotonic()
        time.sleep(0.1)
        middle = time.monotonic()
        num_in_interval, num_in_empty_interval = busy_loops.count_completed((start, middle, middle))
    assert busy_loops.num_cores >= 1
    assert num_in_interval > 0
    assert num_in_empty_interval == 0


@needs_emulation
def test_study_plan_runs_and_matches_predicted_communication(profile_dir):
    """Two 64 x 64 layers with biases give one all-reduce of 33,280 bytes."""
    row = real_kernel_plans.predict_row(SampledPlan("small", "tree", SMALL_PLAN), profile_dir)
    assert 0 < row.extra_predictions["own_cores_s"] <= row.predicted_time
    measured_row = real_kernel_plans.measure_row(row, 1, profile_dir)
    assert real_kernel_plans.is_as_predicted(measured_row)
    assert measured_row.measurement.median_time > 0
    (entry,) = tomllib.loads(
        "\n".join(real_kernel_plans.format_report([measured_row], 7, profile_dir))
    )["row"]
    assert entry["ledger_equal"] is True
    assert str(profile_dir) not in entry["plan"]


@pytest.mark.parametrize("study", [sleep_kernel_plans, real_kernel_plans])
def test_resumed_study_keeps_the_measurements_of_finished_plans(tmp_path, profile_dir, study):
    metrics = dict.fromkeys(study.METRIC_NAMES, 1.0)
    first_row = StudyRow(sampled_plan=SampledPlan("a", "ring", {"x": 1}), predicted_time=1.0)
    pending_row = StudyRow(sampled_plan=SampledPlan("b", "ring", {"x": 2}), predicted_time=2.0)
    path = tmp_path / "rows.toml"
    measured_row = StudyRow(
        sampled_plan=first_row.sampled_plan,
        predicted_time=1.0,
        measurement=StudyMeasurement((1.0, 2.0, 1.5), metrics),
    )
    lines = (
        real_kernel_plans.format_report([measured_row, pending_row], 1, profile_dir)
        if study is real_kernel_plans
        else sleep_kernel_plans.format_report([measured_row, pending_row], 1)
    )
    results_file.write(path, lines)
    resumed_first_row, resumed_pending_row = merge_for_resume(
        load_rows(path, study.METRIC_NAMES), [first_row, pending_row]
    )
    assert resumed_first_row.measurement == measured_row.measurement
    assert resumed_pending_row.measurement is None
    reloaded, _ = load_rows(path, study.METRIC_NAMES)
    assert (reloaded.sampled_plan, reloaded.measurement) == (
        first_row.sampled_plan,
        measured_row.measurement,
    )


def test_same_seed_draws_the_same_plans():
    kinds = ("ring", "pipeline", "pipeline-data", "tensor-data")
    first_draw, second_draw = (
        [sample_plan(Random(seed), kinds[seed % 4], 2) for seed in range(40)] for _ in "ab"
    )
    assert first_draw == second_draw
    rates_mbit = [
        parse_quantity(sample.tables["cluster"]["network"]["bandwidth"], "B/s") * 8 / 1e6
        for sample in first_draw
    ]
    assert 50 <= min(rates_mbit) < 100
    assert 400 < max(rates_mbit) <= 500
    assert {sample.tables["cluster"]["network"]["topology"] for sample in first_draw} == {
        *("ring", "wheel", "star", "random")
    }
