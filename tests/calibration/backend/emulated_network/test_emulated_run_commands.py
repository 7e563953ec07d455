"""The `simulate run` and `simulate validate` commands on emulated networks."""

import json

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.simulator.planning.plan import Plan
from tests.calibration.backend.test_run_and_validate_commands import run_cli
from tests.calibration.backend.timed.timed_plans import WIDTH, make_plan_mapping, needs_emulation

GRADIENT_BYTES = 4 * 6 * (WIDTH * WIDTH + WIDTH)  # six layers of fp32, with biases
EMULATED_FLAGS = ["--network", "emulated", "--steps", "1", "--json"]


@pytest.fixture
def plan_file(tmp_path):
    path = tmp_path / "ring.toml"
    path.write_text(Plan.from_mapping(make_plan_mapping()).dump())
    return str(path)


@needs_emulation
@pytest.mark.parametrize("compute", ["timed", "real"])
def test_emulated_run_all_reduces_the_gradients_at_the_emulated_bandwidth(
    capsys, plan_file, compute
):
    args = ["run", plan_file, *EMULATED_FLAGS, "--compute", compute]
    code, out, _ = run_cli(capsys, *args)
    document = json.loads(out)
    assert code == 0
    assert document["world_size"] == 3
    assert len(document["step_times_s"]) == 1
    assert document["ledger"] == [
        {"op": "all-reduce", "axis": "data", "bytes": GRADIENT_BYTES, "count": 1}
    ]
    # Each rank of a ring of three sends 4/3 of the gradients, at 12.5 MB/s.
    assert document["step_time_s"] > 4 / 3 * GRADIENT_BYTES / 12.5e6 / 2


@needs_emulation
@pytest.mark.parametrize("compute", ["timed", "real"])
def test_validate_on_an_emulated_network_measures_the_predicted_communication(
    capsys, plan_file, compute
):
    args = ["validate", plan_file, *EMULATED_FLAGS, "--compute", compute]
    code, out, _ = run_cli(capsys, *args)
    document = json.loads(out)
    assert code == 0
    assert document["ledger_equal"] is True
    (plan,) = document["plans"]
    assert plan["predicted"]["ledger"] == plan["measured"]["ledger"]


@needs_emulation
def test_parameter_servers_send_the_predicted_messages_on_an_emulated_network(capsys, tmp_path):
    path = tmp_path / "served.toml"
    plan = make_plan_mapping(topology="switch")
    plan["synchronization"] = {"scheme": "parameter-server"}
    path.write_text(Plan.from_mapping(plan).dump())
    code, out, _ = run_cli(capsys, "validate", str(path), *EMULATED_FLAGS)
    assert code == 0
    assert json.loads(out)["ledger_equal"] is True


@needs_emulation
def test_timed_async_worker_with_half_the_speed_takes_about_half_as_many_steps(capsys, tmp_path):
    """One server and two workers, of which the second is half as fast."""
    path = tmp_path / "apart.toml"
    plan = make_plan_mapping(hosts=2, topology="switch")
    plan["batch"] = {"global": 2, "micro": 1}
    plan["synchronization"] = {"scheme": "asynchronous", "servers": 1}
    plan["device_step"] = {"time": "60 ms"}
    plan["cluster"]["stragglers"] = [{"nodes": [1], "slowdown": 2.0}]
    path.write_text(Plan.from_mapping(plan).dump())
    args = ["validate", str(path), *EMULATED_FLAGS, "--compute", "timed", "--steps", "20"]
    code, out, _ = run_cli(capsys, *args)
    assert code == 0
    (document,) = json.loads(out)["plans"]
    fast_rate, slow_rate = document["measured"]["steps_per_s"]
    assert 1.3 < fast_rate / slow_rate < 3  # ideally 2; a busy machine adds noise
    assert fast_rate < 1 / 0.06
    assert set(document["measured"]["staleness"]) <= {"0", "1", "2", "3"}


@pytest.mark.parametrize("compute", ["timed", "real"])
def test_multipath_routing_cannot_be_emulated(capsys, tmp_path, compute):
    plan = make_plan_mapping(hosts=4)  # opposite hosts of the ring have two shortest paths
    plan["cluster"]["network"] |= {"routing": "shortest", "multipath": "split"}
    message = "cluster.network.multipath: emulation supports one route per pair"
    assert message in rejection_message(capsys, tmp_path, plan, compute)


@needs_emulation
@pytest.mark.parametrize(
    ("synchronization", "site_nodes"),
    [({"algorithm": "hierarchical"}, [2, 1]), ({"scheme": "diloco", "period": 1}, [2, 2])],
)
def test_two_sites_of_switches_send_the_predicted_messages_between_them(
    capsys, tmp_path, synchronization, site_nodes
):
    plan = make_plan_mapping("switch", sum(site_nodes), synchronization=synchronization)
    plan["cluster"]["sites"] = {"nodes": site_nodes, "bandwidth": "1 MB/s", "latency": "1 ms"}
    path = tmp_path / "sites.toml"
    path.write_text(Plan.from_mapping(plan).dump())
    code, out, _ = run_cli(capsys, "validate", str(path), *EMULATED_FLAGS, "--compute", "timed")
    (document,) = json.loads(out)["plans"]
    assert code == 0
    assert document["ledger_equal"]
    assert document["measured"]["step_time_s"] > GRADIENT_BYTES / 1e6 / 2


def test_network_emulation_is_rejected_for_a_single_node(capsys, tmp_path):
    plan = make_plan_mapping(hosts=1)
    del plan["cluster"]["network"]
    plan["cluster"] |= {"gpus_per_node": 2, "fabric": "pcie-2-x16"}
    plan["batch"]["global"] *= 2
    message = "a single node has no network to emulate"
    assert message in rejection_message(capsys, tmp_path, plan, "real")


def rejection_message(capsys, tmp_path, plan, compute):
    """Run `plan` on an emulated network, expect exit code 2, and return the error line."""
    path = tmp_path / "plan.toml"
    path.write_text(Plan.from_mapping(plan).dump())
    args = ["run", str(path), *EMULATED_FLAGS, "--compute", compute]
    code, out, err = run_cli(capsys, *args)
    assert code == 2
    assert not out
    (line,) = err.strip().splitlines()
    return line


def test_compute_timed_option_requires_an_emulated_network(capsys, plan_file):
    code, _, err = run_cli(capsys, "run", plan_file, "--compute", "timed")
    assert code == 2
    assert "--compute timed requires --network emulated" in err
