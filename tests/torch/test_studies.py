"""Studies of random plans: drawn by seed, run for real on few hosts, resumed."""

import time
import tomllib
from contextlib import nullcontext
from itertools import pairwise
from random import Random

import pytest

pytest.importorskip("torch.distributed")

from timed_plans import needs_emulation

from rehearsal.calibration.studies import real_plans, results, sending_cost, timed_plans
from rehearsal.calibration.studies.busy_loops import filled_cores
from rehearsal.calibration.studies.real_drawing import draw
from rehearsal.calibration.studies.rows import Drawn, Row, Seen, recorded, resumed, stored_rows
from rehearsal.topologies.units import parse_quantity

pytestmark = pytest.mark.xdist_group("studies")  # one worker prepares for all
NETWORK = {"topology": "star", "link": "ethernet-1", "bandwidth": "200 Mbit/s", "multipath": "one"}
SMALL = {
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
def folder(tmp_path_factory):
    """A folder with a profile of this machine, of a few small kernels."""
    found = tmp_path_factory.mktemp("profile")
    real_plans.profile(found, grid="toy")
    return found


def test_the_profile_has_kernels_of_this_machine_and_links_of_two_hosts(folder):
    table = tomllib.loads((folder / "emulated-cpu.toml").read_text())
    assert table["kernels"]["fp32"]["points"]
    assert set(table["links"]) == {"ethernet-1"}
    assert int(table["conditions"]["processes"]) >= 1
    assert sending_cost.known().items() <= table["links"]["ethernet-1"].items()


def test_what_was_spent_evenly_is_found_again():
    """10 ns a byte and 1 ms a message, one row beside itself."""
    rows = [
        sending_cost.Spent("", "", "", n, b, 2.0, 1e-3 * n + 1e-8 * b, 0.0)
        for n, b in ((100, 1e7), (10, 2e7), (500, 1.5e7), (20, 5e7), (300, 1e6))
    ]
    rows.append(rows[0]._replace(cores=1.9))
    found = sending_cost.fitted(rows)
    assert parse_quantity(found["core_rate"], "B/s") == pytest.approx(1e8, rel=0.05)
    assert parse_quantity(found["core_message"], "s") == pytest.approx(1e-3, rel=0.1)


class Steady:
    """Fillers of two cores, three kernels of four done while others send."""

    cores = 2

    def done(self, moments):
        """Kernels between moments."""
        lengths = [end - begin for begin, end in pairwise(moments)]
        return [lengths[0], 0.75 * lengths[1], lengths[2]]


@needs_emulation
def test_what_kernels_lack_beside_two_hosts_is_theirs(monkeypatch):
    """A message of a broadcast is all of it, one of a ring of two the half.

    Kernels that reach three quarters of their rate lack half a core of two.
    """
    monkeypatch.setattr(sending_cost, "filled_cores", lambda: nullcontext(Steady()))
    rows = list(sending_cost.measure(("500 Mbit/s",), long=0.02))
    sizes = {(row.pattern, row.size): row.sent / row.messages for row in rows}
    assert sizes["broadcast", "500 kB"] == 500_000
    assert sizes["all-reduce", "500 kB"] == 250_000
    for row in rows:
        assert row.cores == pytest.approx(0.5 * row.lasted)
        assert row.drift == pytest.approx(0.0, abs=1e-9)


def test_cores_are_filled_inside_a_block():
    with filled_cores() as fillers:
        begin = time.monotonic()
        time.sleep(0.1)
        middle = time.monotonic()
        first, none = fillers.done((begin, middle, middle))
    assert fillers.cores >= 1
    assert first > 0
    assert none == 0


@needs_emulation
def test_a_plan_runs_with_real_kernels_and_sends_what_was_predicted(folder):
    """Two layers of 64 x 64 and biases: 33,280 B of gradients, in one sum."""
    row = real_plans.predicted(Drawn("small", "tree", SMALL), folder)
    assert 0 < row.others["own_cores_s"] <= row.predicted
    done = real_plans.measured(row, 1, folder)
    assert real_plans.is_as_predicted(done)
    assert done.seen.time > 0
    (entry,) = tomllib.loads("\n".join(real_plans.report([done], 7, folder)))["row"]
    assert entry["ledger_equal"] is True
    assert str(folder) not in entry["plan"]


@pytest.mark.parametrize("study", [timed_plans, real_plans])
def test_rows_that_have_run_are_kept(tmp_path, folder, study):
    others = dict.fromkeys(study.FIGURES, 1.0)
    ran = Row(drawn=Drawn("a", "ring", {"x": 1}), predicted=1.0)
    other = Row(drawn=Drawn("b", "ring", {"x": 2}), predicted=2.0)
    path = tmp_path / "rows.toml"
    done = Row(drawn=ran.drawn, predicted=1.0, seen=Seen((1.0, 2.0, 1.5), others))
    lines = (
        real_plans.report([done, other], 1, folder)
        if study is real_plans
        else timed_plans.report([done, other], 1)
    )
    results.write(path, lines)
    first, second = resumed(stored_rows(path, study.FIGURES), [ran, other])
    assert first.seen == done.seen
    assert second.seen is None
    (again,) = recorded(path, study.FIGURES)
    assert (again.drawn, again.seen) == (ran.drawn, done.seen)


def test_the_same_seed_draws_the_same_plans():
    kinds = ("ring", "pipeline", "pipeline-data", "tensor-data")
    one, other = ([draw(Random(k), kinds[k % 4], 2) for k in range(40)] for _ in "ab")
    assert one == other
    rates = [
        parse_quantity(each.plan["cluster"]["network"]["bandwidth"], "B/s") * 8 / 1e6
        for each in one
    ]
    assert 50 <= min(rates) < 100
    assert 400 < max(rates) <= 500
    assert {each.plan["cluster"]["network"]["topology"] for each in one} == {
        *("ring", "wheel", "star", "random")
    }
