"""What a plan leaves out gets what an engineer of such a cluster would write."""

import tomllib

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.output.reporting.notes import left_out_notes

SMALL = {
    "model": {"name": "llama3-8b"},
    "batch": {"global": 1024},
    "parallelism": {"zero": 3},
    "cluster": {"device": "h100", "nodes": 16, "devices_per_node": 8},
}


def plan_of(**tables):
    return Plan.from_mapping({**SMALL, **tables})


def test_nodes_get_the_links_that_their_device_is_sold_with():
    plan = plan_of()

    assert plan.cluster.fabric == "nvlink-4"
    assert plan.cluster.network.link == "infiniband-ndr"
    assert plan.cluster.network.adapters_per_node == 8


def test_one_device_gets_no_links():
    cluster = plan_of(cluster={"device": "h100"}).cluster

    assert cluster.fabric is None
    assert cluster.network is None


def test_links_are_taken_anew_for_another_device():
    changed = plan_of().replace({"cluster.device": "v100-sxm2-32gb", "training.precision": "fp16"})

    assert changed.cluster.fabric == "nvlink-2"
    assert changed.cluster.network.link == "infiniband-edr"
    assert changed.cluster.network.adapters_per_node == 4


def test_what_was_taken_is_not_written():
    text = plan_of().dump()

    assert "infiniband" not in text
    assert "nvlink" not in text
    assert "micro" not in text
    assert "algorithm" not in text


def test_micro_batches_are_the_largest_that_fit():
    result = simulate(plan_of(), engine="analytical")
    micro = result.job.plan.batch.micro
    larger = plan_of(batch={"global": 1024, "micro": 2 * micro})

    assert result.status == "completed"
    assert simulate(larger, engine="analytical").status == "out_of_memory"


def test_a_pipeline_gets_four_micro_batches_a_rank():
    plan = plan_of(parallelism={"tensor": 4, "pipeline": 4})

    assert plan.num_microbatches >= 16


def test_workers_apart_get_micro_batches_that_fit():
    apart = plan_of(
        model={"name": "resnet50"},
        batch={"global": 8192},
        training={"precision": "fp32"},
        parallelism={},
        synchronization={"scheme": "diloco"},
        cluster={"device": "v100", "nodes": 8},
    )

    assert apart.batch.micro == 1024
    assert simulate(apart).status == "completed"


def test_notes_say_what_was_taken():
    (note,) = left_out_notes(plan_of())

    assert "nvlink-4" in note
    assert "8 infiniband-ndr NICs" in note
    assert (
        left_out_notes(
            plan_of(
                batch={"global": 128, "micro": 1},
                cluster={"device": "h100", "nodes": 128, "network": {"link": "roce-400"}},
            )
        )
        == []
    )


@pytest.mark.parametrize("topology", ["switch", "ring"])
def test_replicas_sum_as_the_library_does_unless_told(topology):
    network = {"link": "infiniband-ndr", "topology": topology}

    plan = plan_of(cluster={**SMALL["cluster"], "network": network})

    assert plan.synchronization.algorithm == "auto"


@pytest.mark.parametrize(("mesh", "stage"), [({}, 3), ({"pipeline": 2}, 1), ({"zero": 0}, 0)])
def test_replicas_divide_states_that_do_not_fit_unless_told(mesh, stage):
    plan = plan_of(parallelism=mesh, cluster={"device": "h100", "nodes": 4, "devices_per_node": 8})

    result = simulate(plan, engine="analytical")

    settled = result.job.plan
    assert settled.parallelism.zero == stage
    assert (result.status == "completed") == (stage > 0)
    assert ("parallelism.zero" in left_out_notes(settled)[0]) == (stage > 0)
    assert Plan.from_mapping(tomllib.loads(settled.dump())) == plan


@pytest.mark.parametrize(
    ("model", "link", "shard"),
    [
        ("llama3-8b", "ethernet-100", 8),
        ("llama3-8b", "infiniband-ndr", 32),
        ("llama3-70b", "ethernet-100", 32),
    ],
)
def test_states_are_sharded_in_each_node_where_that_fits_and_is_faster(model, link, shard):
    network = {"link": link, "adapters_per_node": 8}
    few = {"device": "h100", "nodes": 4, "devices_per_node": 8, "network": network}
    plan = plan_of(model={"name": model}, parallelism={}, cluster=few)

    result = simulate(plan)
    other = simulate(plan.replace({"parallelism": {"zero": 3, "shard": 40 - shard}}))

    assert result.plan.parallelism.shard == shard
    assert other.status != "completed" or other.step_time_s > result.step_time_s


def test_a_scaling_curve_says_what_was_taken():
    lines = scale(plan_of(parallelism={}), {"cluster.nodes": [2, 8]}).text()
    text = " ".join(lines.split())  # they are as wide as a terminal

    assert "parallelism.zero = 3, the fastest layout that fits" in text
    assert "nvlink-4 within a node; 8 infiniband-ndr NICs per node" in text


def test_a_curve_without_a_point_that_fits_says_what_would():
    whole = plan_of(parallelism={"zero": 0})

    text = scale(whole, {"cluster.nodes": [2, 8]}).text()

    assert "No point can run" in text
    assert "At 64 GPUs (nodes = 8) it would fit with parallelism.zero = " in text
