"""Unset keys get the values that an engineer would choose for such a cluster."""

import tomllib

import pytest

from rehearsal import Plan, scale, simulate
from rehearsal.simulator.output.reporting.plan_notes import list_default_findings
from tests.findings import describe, select

BASE_PLAN_SECTIONS = {
    "model": {"name": "llama3-8b"},
    "batch": {"global": 1024},
    "parallelism": {"zero": 3},
    "cluster": {"device": "h100", "nodes": 16, "gpus_per_node": 8},
}


def make_plan(**sections):
    return Plan.from_mapping({**BASE_PLAN_SECTIONS, **sections})


def test_h100_nodes_default_to_nvlink_and_eight_infiniband_nics():
    plan = make_plan()

    assert plan.cluster.fabric == "nvlink-4"
    assert plan.cluster.network.link == "infiniband-ndr"
    assert plan.cluster.network.nics_per_node == 8


def test_single_gpu_plan_has_no_default_fabric_or_network():
    cluster = make_plan(cluster={"device": "h100"}).cluster

    assert cluster.fabric is None
    assert cluster.network is None


def test_default_interconnects_change_when_the_gpu_type_is_replaced():
    changed = make_plan().replace(
        {"cluster.device": "v100-sxm2-32gb", "training.precision": "fp16"}
    )

    assert changed.cluster.fabric == "nvlink-2-cube-mesh"
    assert changed.cluster.network.link == "infiniband-edr"
    assert changed.cluster.network.nics_per_node == 4


def test_automatic_defaults_are_not_dumped():
    text = make_plan().dump()

    assert "infiniband" not in text
    assert "nvlink" not in text
    assert "micro" not in text
    assert "algorithm" not in text


def test_default_micro_batch_is_the_largest_that_fits():
    result = simulate(make_plan(), engine="analytical")
    micro_batch_size = result.job.plan.batch.micro
    larger = make_plan(batch={"global": 1024, "micro": 2 * micro_batch_size})

    assert result.status == "completed"
    assert simulate(larger, engine="analytical").status == "out_of_memory"


def test_default_micro_batch_gives_at_least_four_micro_batches_per_pipeline_rank():
    plan = make_plan(parallelism={"tensor": 4, "pipeline": 4})

    assert plan.num_microbatches >= 16


def test_diloco_workers_get_a_micro_batch_that_fits():
    plan = make_plan(
        model={"name": "resnet50"},
        batch={"global": 8192},
        training={"precision": "fp32"},
        parallelism={},
        synchronization={"scheme": "diloco"},
        cluster={"device": "v100", "nodes": 8},
    )

    assert plan.batch.micro == 1024
    assert simulate(plan).status == "completed"


def test_notes_list_the_automatic_defaults():
    (note,) = describe(list_default_findings(make_plan()))

    assert "nvlink-4" in note
    assert "8 infiniband-ndr NICs" in note
    assert (
        describe(
            list_default_findings(
                make_plan(
                    batch={"global": 128, "micro": 1},
                    cluster={"device": "h100", "nodes": 128, "network": {"link": "roce-400"}},
                )
            )
        )
        == []
    )


@pytest.mark.parametrize("topology", ["switch", "ring"])
def test_default_all_reduce_algorithm_is_auto(topology):
    network = {"link": "infiniband-ndr", "topology": topology}

    plan = make_plan(cluster={**BASE_PLAN_SECTIONS["cluster"], "network": network})

    assert plan.synchronization.algorithm == "auto"


@pytest.mark.parametrize(
    ("parallelism", "stage"), [({}, 3), ({"pipeline": 2}, 1), ({"zero": 0}, 0)]
)
def test_default_zero_stage_shards_states_that_do_not_fit(parallelism, stage):
    plan = make_plan(
        parallelism=parallelism, cluster={"device": "h100", "nodes": 4, "gpus_per_node": 8}
    )

    result = simulate(plan, engine="analytical")

    resolved = result.job.plan
    assert resolved.parallelism.zero == stage
    assert (result.status == "completed") == (stage > 0)
    assert ("parallelism.zero" in describe(list_default_findings(resolved))[0]) == (stage > 0)
    assert Plan.from_mapping(tomllib.loads(resolved.dump())) == plan


@pytest.mark.parametrize(
    ("model", "link", "shard_size"),
    [
        ("llama3-8b", "ethernet-100", 8),
        ("llama3-8b", "infiniband-ndr", 32),
        ("llama3-70b", "ethernet-100", 32),
    ],
)
def test_hsdp_is_the_default_where_it_fits_and_is_faster(model, link, shard_size):
    network = {"link": link, "nics_per_node": 8}
    cluster = {"device": "h100", "nodes": 4, "gpus_per_node": 8, "network": network}
    plan = make_plan(model={"name": model}, parallelism={}, cluster=cluster)

    result = simulate(plan)
    alternative = simulate(plan.replace({"parallelism": {"zero": 3, "shard": 40 - shard_size}}))

    assert result.plan.parallelism.shard == shard_size
    assert alternative.status != "completed" or alternative.step_time_s > result.step_time_s


def test_scaling_report_lists_the_automatic_defaults():
    report = scale(make_plan(parallelism={}), {"cluster.nodes": [2, 8]}).text(explain=True)
    text = " ".join(report.split())  # undo the line wrapping

    assert "parallelism.zero = 3, the fastest layout that fits" in text
    assert "nvlink-4 within a node; 8 infiniband-ndr NICs per node" in text


def test_scaling_report_suggests_a_fix_if_every_point_is_oom():
    unsharded = make_plan(parallelism={"zero": 0})

    sweep = scale(unsharded, {"cluster.nodes": [2, 8]})
    (remedy,) = select(sweep, "remedy")

    assert sweep.answer.startswith("verdict: no point fits in memory")
    assert (remedy.rows, remedy.key, remedy.severity) == ((1,), "parallelism.zero", "warning")
