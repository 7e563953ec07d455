"""Studies of random plans: seeding, real runs on a few hosts, and resumption."""

import time
import tomllib
from contextlib import nullcontext
from itertools import pairwise
from random import Random

import pytest

pytest.importorskip("torch.distributed")

from timed_plans import needs_emulation

from rehearsal.calibration.studies import comm_cpu_cost, real_plans, results, timed_plans
from rehearsal.calibration.studies.comm_cpu_cost import saturate_cores
from rehearsal.calibration.studies.real_plans import sample_plan
from rehearsal.calibration.studies.rows import (
    SampledPlan,
    StudyMeasurement,
    StudyRow,
    load_measured_rows,
    load_rows,
    merge_for_resume,
)
from rehearsal.topologies.units import parse_quantity

pytestmark = pytest.mark.xdist_group("studies")  # shares the module fixture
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
    real_plans.write_profile(directory, grid="toy")
    return directory


def test_profile_has_local_kernels_and_emulated_links(profile_dir):
    profile = tomllib.loads((profile_dir / "emulated-cpu.toml").read_text())
    assert profile["kernels"]["fp32"]["points"]
    assert set(profile["links"]) == {"ethernet-1"}
    assert int(profile["conditions"]["processes"]) >= 1
    assert comm_cpu_cost.load_cpu_cost().items() <= profile["links"]["ethernet-1"].items()


def test_send_cost_fit_recovers_synthetic_rates_despite_an_outlier():
    """The data has 10 ns per byte and 1 ms per message, and one outlier."""
    rows = [
        comm_cpu_cost.CommCpuCost(
            "", "", "", num_messages, num_bytes, 2.0, 1e-3 * num_messages + 1e-8 * num_bytes, 0.0
        )
        for num_messages, num_bytes in ((100, 1e7), (10, 2e7), (500, 1.5e7), (20, 5e7), (300, 1e6))
    ]
    rows.append(rows[0]._replace(cpu_time=1.9))
    constants = comm_cpu_cost.fit_cpu_cost(rows)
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
def test_send_cost_is_the_cpu_time_that_busy_loops_lose(monkeypatch):
    """A broadcast sends the full buffer per message, and a ring of two sends half.

    Busy loops at three quarters of their rate have lost half of one of two cores.
    """
    monkeypatch.setattr(comm_cpu_cost, "saturate_cores", lambda: nullcontext(FakeBusyLoops()))
    rows = list(comm_cpu_cost.measure_cpu_costs(("500 Mbit/s",), duration=0.02))
    message_bytes = {(row.pattern, row.size): row.bytes_sent / row.num_messages for row in rows}
    assert message_bytes["broadcast", "500 kB"] == 500_000
    assert message_bytes["all-reduce", "500 kB"] == 250_000
    for row in rows:
        assert row.cpu_time == pytest.approx(0.5 * row.duration)
        assert row.drift == pytest.approx(0.0, abs=1e-9)


def test_busy_loops_run_inside_their_context():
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
    row = real_plans.predict_row(SampledPlan("small", "tree", SMALL_PLAN), profile_dir)
    assert 0 < row.extra_predictions["own_cores_s"] <= row.predicted_time
    measured_row = real_plans.measure_row(row, 1, profile_dir)
    assert real_plans.is_as_predicted(measured_row)
    assert measured_row.measurement.median_time > 0
    (entry,) = tomllib.loads("\n".join(real_plans.format_report([measured_row], 7, profile_dir)))[
        "row"
    ]
    assert entry["ledger_equal"] is True
    assert str(profile_dir) not in entry["plan"]


@pytest.mark.parametrize("study", [timed_plans, real_plans])
def test_resume_keeps_measured_rows(tmp_path, profile_dir, study):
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
        real_plans.format_report([measured_row, pending_row], 1, profile_dir)
        if study is real_plans
        else timed_plans.format_report([measured_row, pending_row], 1)
    )
    results.write(path, lines)
    first, second = merge_for_resume(load_rows(path, study.METRIC_NAMES), [first_row, pending_row])
    assert first.measurement == measured_row.measurement
    assert second.measurement is None
    (reloaded,) = load_measured_rows(path, study.METRIC_NAMES)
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
