"""A fact about one GPU type holds wherever its group is listed."""

import pytest

from rehearsal import Plan, PlanError, calibrate, export_one_rank, search, simulate
from rehearsal.simulator.prediction.results.prediction import list_device_jobs

pytestmark = pytest.mark.parametrize("order", [1, -1], ids=["listed", "reversed"])


def make_plan(devices, order, changes=None):
    groups = [{"device": device, "nodes": 1} for device in devices[::order]]
    tables = {
        "model": {"name": "gpt2", "layers": 2},
        "batch": {"global": 16, "micro": 2},
        "cluster": {"groups": groups, "gpus_per_node": 4, "network": {"link": "roce-100"}},
    }
    return Plan.from_mapping(tables, changes)


def make_llama(batch, **cluster):
    return Plan(
        model={"name": "llama3.2-1b", "sequence_length": 2048},
        batch={"global": batch, "micro": 2},
        parallelism={"zero": 0},
        cluster={"gpus_per_node": 4, "network": {"link": "roce-100"}} | cluster,
    )


@pytest.fixture(scope="module")
def h100_site(tmp_path_factory):
    """Return the profile of H100 nodes that were measured with one slow NIC each."""
    one_node = make_llama(8, device="h100", nodes=1).replace(nics_per_node=1)
    two_nodes = make_llama(16, device="h100", nodes=2).replace(nics_per_node=1)
    path = tmp_path_factory.mktemp("site") / "h100-site.toml"
    calibrate([(one_node, "115 ms"), (two_nodes, "1.95 s")]).save(path)
    return str(path)


def test_the_measured_nics_are_those_of_all_nodes(h100_site, order):
    groups = [{"device": device, "nodes": 2} for device in ["h100", "a100"][::order]]
    result = simulate(make_llama(32, groups=groups, profile=h100_site))

    assert result.plan.cluster.network.nics_per_node == 1
    assert result.plan.cluster.device == "h100"
    assert result.interval_kind != "calibrated"  # no run had an A100
    assert [job.profile.name for job in list_device_jobs(result)] == ["h100-site"] * 2
    assert result.step_time_s == pytest.approx(3.5, rel=0.05)


def test_the_measured_nics_also_hold_if_stragglers_name_the_gpus(h100_site, order):
    own, other = ["h100", "a100"][::order]
    stragglers = [{"nodes": [2, 3], "device": other}]
    plan = make_llama(32, device=own, nodes=4, stragglers=stragglers, profile=h100_site)

    assert simulate(plan).step_time_s == pytest.approx(3.5, rel=0.05)


def test_relaxed_workers_keep_the_measured_nics(h100_site, order):
    groups = [{"device": device, "nodes": 2} for device in ["h100", "a100"][::order]]
    plan = make_llama(32, groups=groups, profile=h100_site)
    workers = simulate(plan.replace(scheme="local-sgd", workers=2, period=8)).run.worker_plans

    assert [worker.cluster.network.nics_per_node for worker in workers] == [1, 1]


@pytest.mark.parametrize(
    ("devices", "objective", "message"),
    [
        (["h100", "h20-141gb"], "cost", "no price is known for h20-sxm-141gb;"),
        (["h100", "h20-141gb", "l20"], "cost", "no price is known for h20-sxm-141gb, l20;"),
        (["h100", "trainium2"], "energy", "no power draw is known for trainium2;"),
    ],
)
def test_a_refusal_names_the_types_that_lack_a_figure(devices, objective, message, order):
    groups = [{"device": device, "nodes": 1} for device in devices]
    groups[0]["price"] = 2.5
    changes = {"cluster.groups": groups[::order], "batch.global": 48, "run.steps": 1000}

    with pytest.raises(PlanError, match=message):
        search(make_plan(["h100"], 1, changes), objective)


@pytest.mark.parametrize(("other", "num_nics"), [("a100", 4), ("v100", 2), ("rtx-4090", 1)])
def test_the_default_nics_are_the_fewest_of_any_type(other, num_nics, order):
    plan = make_plan(["h100", other], order, {"precision": "fp16"})

    assert plan.cluster.network.nics_per_node == num_nics


def test_the_default_link_is_that_of_the_first_group(order):
    plan = make_plan(["h100", "a100"], order, {"cluster.network": None})
    link = {1: "infiniband-ndr", -1: "infiniband-hdr"}[order]
    relaxed = simulate(plan.replace(scheme="local-sgd", workers=1, period=8))

    assert plan.cluster.network.link == link
    assert relaxed.run.worker_plans[0].cluster.network.link == link


@pytest.mark.parametrize("scheme", [{}, {"scheme": "local-sgd", "workers": 2, "period": 8}])
@pytest.mark.parametrize(
    ("profile", "names"),
    [
        ("h100-nemo", {"a100", "h100-nemo"}),
        ("a100-2022", {"a100-2022", "h100"}),
        ("generic", {"generic"}),
    ],
)
def test_a_built_in_profile_stays_with_the_type_that_it_was_made_for(profile, names, scheme, order):
    result = simulate(make_plan(["h100", "a100"], order, scheme | {"cluster.profile": profile}))
    jobs = result.run.worker_plans if scheme else list_device_jobs(result)

    assert {job.profile.name for job in jobs} == names


@pytest.mark.parametrize("scheme", [{}, {"scheme": "local-sgd", "period": 8}])
def test_measured_times_describe_the_first_group(scheme, order):
    result = simulate(make_plan(["h100", "a100"], order, {"device_step.time": "1 s"} | scheme))
    first, second = (result.step_time_s - gpus.idle_s for gpus in result.gpu_types)

    assert first == pytest.approx(1, rel=0.05)
    assert (second / first) ** order > 1.5


def test_the_assumptions_cover_every_type(order):
    result = simulate(
        make_plan(
            ["a10", "rtx-4090", "h100"], order, {"batch.global": 24, "library": "megatron-lm"}
        )
    )
    descriptions = {each.key: each.description for each in result.assumptions}

    assert descriptions["cluster.fabric"] == "pcie-4-x16 or nvlink-4 within a node"
    assert "flash-2 attention kernel or the cudnn" in descriptions["training.attention_kernel"]
    assert "rtx-4090" in descriptions["cluster.peer_to_peer"]
    assert "h100" not in descriptions["cluster.peer_to_peer"]


def test_a_one_rank_job_keeps_the_network_of_the_whole_job(order):
    changes = {"library": "megatron-lm", "cluster.network": None}
    devices = ["h100", "rtx-4090", "h200"]
    text = export_one_rank(make_plan(devices, order, {"batch.global": 24} | changes))

    assert "--set cluster.device=rtx-4090 --set cluster.network.link=infiniband-ndr" in text
