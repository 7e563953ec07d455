"""Plans of well-known asynchronous systems against their published behaviour."""

from functools import cache

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from tests.paths import ROOT

PLANS_DIR = ROOT / "plans"


def test_facebook_easgd_prefetch_hides_communication():
    plan = Plan.load(PLANS_DIR / "easgd-facebook-128gpu.toml")
    result = simulate(plan)
    prefetching = result.run
    blocking = simulate(plan.replace({"synchronization.prefetch": 0})).run
    assert prefetching.compute_fraction > 0.99
    # Without prefetch, every ten steps pay one pull plus some contention.
    nic_rate = nic_bandwidth(result.cluster.network, result.job.profile)
    pull_time = 4 * result.job.model.parameters / nic_rate
    exposed_time = 10 * blocking.step_time_s * (1 / blocking.compute_fraction - 1)
    assert pull_time < exposed_time < 2 * pull_time


def test_intellect_1_compute_utilization_matches_report():
    # 38 min of steps, then 103 s: 95.7 % of the time, in table 2 of arXiv:2412.01152.
    result = simulate(PLANS_DIR / "diloco-intellect-1.toml").run
    assert result.compute_fraction == pytest.approx(0.957, rel=0.01)
    europe = ["synchronization.bandwidth=380 Mbit/s"]  # 382 s: 85.6 %
    plan = Plan.load(PLANS_DIR / "diloco-intellect-1.toml", europe)
    assert simulate(plan).run.compute_fraction == pytest.approx(0.856, rel=0.02)


def test_hogwild_rcv1_times_match_paper():
    # 20 epochs of 781,265 documents: 9.5 s without locks, 61.8 s in turn (figure 2 of
    # arXiv:1106.5730).
    plan = Plan.load(PLANS_DIR / "hogwild-rcv1-10threads.toml")
    round_robin = plan.replace({"synchronization.writes": "in-turn"})
    times = [20 * 781_265 / simulate(variant).samples_per_s for variant in (plan, round_robin)]
    assert times[0] == pytest.approx(9.5, rel=0.1)
    assert times[1] == pytest.approx(61.8, rel=0.35)


@cache
def batch_time(name, *changes):
    """Return the global batch time of a bundled plan with overrides."""
    return simulate(Plan.load(PLANS_DIR / f"{name}.toml", changes)).step_time_s


DOWNPOUR = "downpour-distbelief-1000machines"
SANDBLASTER = "sandblaster-distbelief-1000machines"
STRAGGLERS = "cluster.stragglers=[{share=0.01, slowdown=10.0}]"


@pytest.mark.parametrize("name", [DOWNPOUR, SANDBLASTER])
def test_downpour_and_sandblaster_batch_time_barely_grows_with_stragglers(name):
    # Dean et al., section 4: replicas run independently or pull portions on demand.
    assert batch_time(name, STRAGGLERS) < 1.06 * batch_time(name)
    if name == SANDBLASTER:
        without_backups = batch_time(name, STRAGGLERS, "synchronization.backup_portions=0")
        assert without_backups > 1.5 * batch_time(name)


def test_sandblaster_is_less_network_bound_than_downpour():
    # Same source: one pull per batch and one push every few portions, with ten times as many
    # replicas.
    network = "cluster.network.link=ethernet-1"
    downpour, sandblaster = (
        batch_time(name, network) / batch_time(name) for name in (DOWNPOUR, SANDBLASTER)
    )
    assert downpour > 2 * sandblaster


def test_project_adam_activation_pushes_send_far_less_than_gradient_pushes():
    plan = Plan.load(PLANS_DIR / "project-adam-120machines.toml")
    vectors = simulate(plan).run
    changes = {"synchronization.scheme": "downpour", "synchronization.threads": None}
    gradients = simulate(plan.replace(changes | {"synchronization.overlap": False})).run
    assert vectors.compute_fraction > 0.99
    assert gradients.compute_fraction < 0.9
    bytes_per_step = [
        record.worker_rates[0].sent_bytes_per_s / record.worker_rates[0].steps_per_s
        for record in (vectors, gradients)
    ]
    assert bytes_per_step[0] < bytes_per_step[1] / 10


@pytest.mark.parametrize(
    ("topology", "server_time_range"),
    # 15 workers push and pull over one link (star), two (ring), one each (wheel), or a random
    # number. The PCIe slot of a wheel's hub carries only 10 of its 15 links.
    [("star", (30, 32)), ("ring", (15, 16)), ("wheel", (3, 4)), ("random", (3, 30))],
)
def test_time_of_one_ring_is_topology_independent_but_single_server_time_is_not(
    topology, server_time_range
):
    plan_data = {
        "model": {"family": "mlp", "widths": [4096] * 4},
        "batch": {"global": 128, "micro": 8},
        "training": {"precision": "fp32", "optimizer": "sgd"},
        "synchronization": {"overlap": False},
        "cluster": {
            "device": "k80",
            "nodes": 16,
            "network": {"topology": topology, "link": "roce-10"},  # TCP would limit the hub
        },
    }
    server = {"scheme": "parameter-server", "servers": 1}
    all_reduce, parameter_server = (
        simulate(
            Plan.from_mapping(
                plan_data, {f"synchronization.{key}": overrides[key] for key in overrides}
            )
        )
        for overrides in ({"algorithm": "ring"}, server)
    )
    nic_rate = nic_bandwidth(parameter_server.cluster.network, parameter_server.job.profile)
    model_transfer_time = 4 * parameter_server.job.model.parameters / nic_rate
    relative_time = all_reduce.breakdown.exposed_communication_s / model_transfer_time
    assert relative_time == pytest.approx(2 * 15 / 16, rel=0.01)
    lower, upper = server_time_range
    assert lower < parameter_server.breakdown.exposed_communication_s / model_transfer_time < upper
