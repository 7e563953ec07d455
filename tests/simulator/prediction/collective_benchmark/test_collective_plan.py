"""Validation and prediction of single-collective plans."""

import json
import tomllib

import pytest

from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.cli import main
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import (
    bus_factor,
    predict_collective,
)
from tests.findings import format_collective
from tests.paths import ROOT

PATH = ROOT / "plans" / "all-reduce-8-a100.toml"


@pytest.fixture(scope="module")
def plan():
    return CollectivePlan.load(PATH)


def test_algbw_and_busbw_follow_nccl_tests(plan):
    result = predict_collective(plan)
    size = plan.collective.size
    assert result.algbw == size / result.time_s
    assert result.busbw == result.algbw * 2 * 7 / 8
    assert bus_factor("all-gather", 8) == 7 / 8
    assert bus_factor("broadcast", 8) == 1


def test_wire_bytes_and_steps_match_the_ring_algorithm(plan):
    (part,) = predict_collective(plan).parts
    assert (part.algorithm, part.steps) == ("ring", 14)
    assert part.wire_bytes == 14 * plan.collective.size


def test_reduce_scatter_then_all_gather_takes_the_sum_of_their_times(plan):
    def collective_time(pattern):
        return predict_collective(plan.replace({"collective.pattern": pattern})).time_s

    combined = collective_time("reduce-scatter + all-gather")
    assert combined == collective_time("reduce-scatter") + collective_time("all-gather")


def test_four_calls_take_four_times_as_long_as_one_of_a_quarter_the_size(plan):
    quarter_time = predict_collective(plan.replace({"collective.size": "16 MiB"})).time_s
    four_calls_time = predict_collective(plan.replace({"collective.calls": 4})).time_s
    assert four_calls_time == 4 * quarter_time


def test_collective_can_use_fewer_ranks_than_devices(plan):
    two_rank_plan = plan.replace({"collective.ranks": 2})
    assert two_rank_plan.num_ranks == 2
    (part,) = predict_collective(two_rank_plan).parts
    assert part.steps == 2


def test_one_rank_sends_nothing(plan):
    result = predict_collective(plan.replace({"collective.ranks": 1}))
    assert (result.time_s, result.algbw) == (0.0, 0.0)


@pytest.mark.parametrize(("pattern", "algorithm"), COLLECTIVE_ALGORITHMS)
def test_single_device_takes_no_time_with_any_algorithm(plan, pattern, algorithm):
    """A single device has no link, and so no bandwidth-delay product."""
    overrides = {"cluster.gpus_per_node": 1, "collective.pattern": pattern}
    for name in (algorithm, "auto"):
        result = predict_collective(plan.replace(overrides | {"collective.algorithm": name}))
        assert (result.time_s, result.parts[0].wire_bytes) == (0.0, 0.0)
    assert result.parts[0].pattern == pattern


def test_push_is_faster_with_more_parameter_servers(plan):
    def push_time(num_servers):
        changes = {"collective.pattern": "push", "collective.servers": num_servers}
        changes["collective.algorithm"] = "sharded"
        return predict_collective(plan.replace(changes)).time_s

    assert push_time(8) < push_time(2) < push_time(1)


def test_collective_plan_is_unchanged_by_dumping_and_reloading(plan):
    assert CollectivePlan.from_mapping(tomllib.loads(plan.dump())) == plan


def test_report_names_the_algorithm_and_protocol(plan):
    text = format_collective(predict_collective(plan))
    assert "all-reduce, algorithm ring, protocol simple" in text
    assert "8 ranks on 1 node x 8 a100-sxm4-80gb" in text


def test_result_is_json_serializable(plan):
    content = predict_collective(plan).to_json()
    assert json.loads(json.dumps(content, allow_nan=False)) == content
    assert {"collective_time_s", "algbw_bytes_per_s", "parts"} <= content.keys()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("collective.pattern=all-reduc", "did you mean 'all-reduce'"),
        ("collective.algorithm=rin", "did you mean 'ring'"),
        ("collective.algorithm=ring + ring", "lists 2 algorithms instead of 1"),
        ("collective.ranks=9", "9 ranks exceed the 8 devices"),
        ("collective.size=64", "expected a string with a unit"),
        ("collective.size=1e30 EB", "must be at most 1 EiB, got '1e30 EB'"),
        ("collective.sise=64 MB", "did you mean 'size'"),
        ("collective.protocol=ll", "no protocol 'll' is known for nvlink-3"),
        ("cluster.profile=a101", "did you mean 'a100'"),
        ("model.name=gpt2", "belongs to a different kind of plan"),
        ("collective.servers=9", "servers"),
        ("collective.ring_order=rank", '"switch" is non-blocking'),
        ("collective.ring_order=[0, 0]", "lists node 0 twice"),
        ("cluster.jitter=0.1", "not to a single collective"),
    ],
)
def test_invalid_collective_plan_value_raises_an_error_that_explains_it(change, message):
    changes = [change]
    if "servers" in change:
        changes.append("collective.pattern=push")
    with pytest.raises(PlanError) as error:
        CollectivePlan.load(PATH, changes)
    assert message in str(error.value)


def test_loading_a_collective_plan_as_a_training_plan_raises_plan_error():
    with pytest.raises(PlanError) as error:
        Plan.load(PATH)
    (issue,) = error.value.faults
    assert (issue.key, issue.line) == ("collective", 5)


def test_collective_plan_cannot_be_a_background_job():
    background_job = {"plan": str(PATH), "first_node": 0}
    network = {"topology": "star", "link": "infiniband-hdr"}
    changes = {"nodes": 2, "network": network, "background": [background_job]}
    with pytest.raises(PlanError, match="a training plan is required here"):
        CollectivePlan.load(PATH).replace(
            {f"cluster.{key}": value for key, value in changes.items()}
        )


def test_search_command_rejects_collective_plans(capsys):
    with pytest.raises(SystemExit) as exit_info:
        main(["search", str(PATH)])
    assert exit_info.value.code
    assert "`simulate search` only accepts training plans" in capsys.readouterr().err


def test_incompatible_protocol_and_algorithm_raise_plan_error():
    changes = ["collective.protocol=nvls", "collective.algorithm=ring"]
    device = ["cluster.device=h100-sxm5-80gb", "cluster.fabric=nvlink-4"]
    plan = CollectivePlan.load(PATH, [*changes, *device])
    with pytest.raises(PlanError) as error:
        predict_collective(plan)
    assert "ring all-reduce does not support 8 ranks with protocol nvls" in str(error.value)
