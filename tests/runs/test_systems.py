"""The systems that made relaxed schemes known, as plans with what was told of them."""

from functools import cache
from pathlib import Path

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.pricing.link_fits import adapter_rate

PLANS = Path(__file__).parents[2] / "plans"


def test_facebook_sees_no_cost_of_exchanges_that_are_asked_for_early():
    plan = Plan.load(PLANS / "easgd-facebook-128gpu.toml")
    answer = simulate(plan)
    early = answer.run
    late = simulate(plan.replace({"synchronization.prefetch": 0})).run
    assert early.computing > 0.99
    # Without, ten steps take longer by the whole pull, and a part of others' beside it.
    port = adapter_rate(answer.cluster.network, answer.job.profile)
    pull = 4 * answer.job.model.parameters / port
    lost = 10 * late.step_time_s * (1 / late.computing - 1)
    assert pull < lost < 2 * pull


def test_intellect_1_computes_as_long_as_it_was_measured_to():
    # 38 min of steps, then 103 s: 95.7 % of the time, in table 2 of arXiv:2412.01152.
    result = simulate(PLANS / "diloco-intellect-1.toml").run
    assert result.computing == pytest.approx(0.957, rel=0.01)
    europe = ["synchronization.bandwidth=380 Mbit/s"]  # 382 s: 85.6 %
    plan = Plan.load(PLANS / "diloco-intellect-1.toml", europe)
    assert simulate(plan).run.computing == pytest.approx(0.856, rel=0.02)


def test_ten_threads_gain_on_one_what_hogwild_did():
    # 20 epochs of 781,265 documents: 9.5 s without locks, 61.8 s in turn (figure 2 of
    # arXiv:1106.5730).
    plan = Plan.load(PLANS / "hogwild-rcv1-10threads.toml")
    in_turn = plan.replace({"synchronization.writes": "in-turn"})
    times = [20 * 781_265 / simulate(each).samples_per_s for each in (plan, in_turn)]
    assert times[0] == pytest.approx(9.5, rel=0.1)
    assert times[1] == pytest.approx(61.8, rel=0.35)


@cache
def batch_time(name, *changes):
    """Time of a global batch of a plan with some keys changed."""
    return simulate(Plan.load(PLANS / f"{name}.toml", changes)).step_time_s


DOWNPOUR = "downpour-distbelief-1000machines"
SANDBLASTER = "sandblaster-distbelief-1000machines"
SLOW = "cluster.stragglers=[{share=0.01, slowdown=10.0}]"


def test_distbelief_hardly_notices_slow_machines():
    # Section 4 of Dean et al.: replicas run by themselves, or get portions as they ask.
    for name in (DOWNPOUR, SANDBLASTER):
        assert batch_time(name, SLOW) < 1.06 * batch_time(name)
    alone = batch_time(SANDBLASTER, SLOW, "synchronization.backup_portions=0")
    assert alone > 1.5 * batch_time(SANDBLASTER)


def test_sandblaster_needs_less_of_the_network_than_downpour():
    # The same: parameters once a batch and gradients every few portions, with ten times
    # as many replicas.
    network = "cluster.network.link=ethernet-1"
    downpour, sandblaster = (
        batch_time(name, network) / batch_time(name) for name in (DOWNPOUR, SANDBLASTER)
    )
    assert downpour > 2 * sandblaster


def test_project_adam_computes_where_whole_gradients_would_hold_it_up():
    plan = Plan.load(PLANS / "project-adam-120machines.toml")
    vectors = simulate(plan).run
    changes = {"synchronization.scheme": "downpour", "synchronization.threads": None}
    gradients = simulate(plan.replace(changes)).run
    assert vectors.computing > 0.99
    assert gradients.computing < 0.9
    sent = [run.paces[0].sent / run.paces[0].steps for run in (vectors, gradients)]
    assert sent[0] < sent[1] / 10


@pytest.mark.parametrize(
    ("topology", "central"),
    # 15 workers push and pull over one cable, over two, over one each; or as it comes.
    # The PCIe slot of a wheel's hub carries only 10 of its 15 cables.
    [("star", (30, 32)), ("ring", (15, 16)), ("wheel", (3, 4)), ("random", (3, 30))],
)
def test_sums_without_a_centre_take_the_same_time_on_any_graph(topology, central):
    tables = {
        "model": {"family": "mlp", "widths": [4096] * 4},
        "batch": {"global": 128, "micro": 8},
        "training": {"precision": "fp32", "optimizer": "sgd"},
        "synchronization": {"overlap": False},
        "cluster": {
            "device": "k80",
            "nodes": 16,
            "network": {"topology": topology, "link": "ethernet-10"},
        },
    }
    server = {"scheme": "parameter-server", "servers": 1}
    decentral, served = (
        simulate(Plan.from_mapping(tables, {f"synchronization.{k}": keys[k] for k in keys}))
        for keys in ({}, server)
    )
    port = adapter_rate(served.cluster.network, served.job.profile)
    model = 4 * served.job.model.parameters / port
    alone = decentral.breakdown.exposed_communication_s / model
    assert alone == pytest.approx(2 * 15 / 16, rel=0.01)
    least, most = central
    assert least < served.breakdown.exposed_communication_s / model < most
