"""Members that were renamed since a release keep their old names, with a warning."""

import copy
import inspect
import pickle
from functools import cache

import pytest

from rehearsal import Plan, PlanError, compare, learn, scale, search, simulate
from rehearsal.renamed_members import RENAMED_MEMBERS
from rehearsal.simulator.errors import PlanIssue

PLAN = Plan(
    model={"family": "mlp", "widths": [64, 64, 10]},
    batch={"global": 64, "micro": 32},
    cluster={"device": "a100", "nodes": 2, "network": {"link": "ethernet-100"}},
)
ASYNCHRONOUS_PLAN = PLAN.replace({"synchronization.scheme": "asynchronous"})


@cache
def result():
    return simulate(PLAN.replace({"cluster.network.topology": "star"}))


@cache
def scaling():
    return scale(PLAN, {"cluster.nodes": [1, 2]})


@cache
def training_result():
    return learn(ASYNCHRONOUS_PLAN, problem="quadratic", rates=[0.01], batches=10).plans[0]


INSTANCES = {
    "Cluster": PLAN.build_cluster,
    "ClusterSection": lambda: PLAN.cluster,
    "Device": lambda: result().memory_device,
    "Difference": lambda: compare(PLAN, PLAN.replace(nodes=1)).differences[0],
    "Job": lambda: result().job,
    "Layer": lambda: PLAN.build_model().layers[0],
    "Link": lambda: result().cluster.network,
    "LossCurve": lambda: training_result().curve,
    "MessageStats": lambda: result().messages[0][0],
    "Model": PLAN.build_model,
    "ParallelismSection": lambda: PLAN.parallelism,
    "PlanIssue": lambda: PlanIssue("key", "problem", "hint", 1, 2, "--set key=1", ("other",)),
    "PlanKind": lambda: PLAN.kind,
    "PointMetrics": lambda: scaling().points[0].measures,
    "RoutedWorkload": lambda: result().routed,
    "RunRecord": lambda: simulate(ASYNCHRONOUS_PLAN).run,
    "ScheduledPlan": lambda: result().job,
    "SearchRequest": lambda: search(PLAN).request,
    "SizeIncrease": lambda: scaling().stop,
    "StepExtrapolation": lambda: result().known_from,
    "Timeline": lambda: result().timeline,
    "TrainingResult": training_result,
}


@pytest.mark.parametrize("class_name", RENAMED_MEMBERS)
def test_old_names_read_their_successors_and_warn_the_caller(class_name):
    instance = INSTANCES[class_name]()
    for old_name, new_name in RENAMED_MEMBERS[class_name].items():
        with pytest.warns(DeprecationWarning, match=rf"\.{old_name} .* use {new_name} ") as caught:
            value = getattr(instance, old_name)
        assert [warning.filename for warning in caught] == [__file__]
        assert callable(value) or value == getattr(instance, new_name)
        assert callable(value) == callable(getattr(instance, new_name))
        assert new_name in dir(instance)
        assert old_name not in dir(instance)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_old_methods_take_their_old_keyword_arguments():
    job, model = result().job, PLAN.build_model()
    metrics = scaling().points[0].measures
    assert job.with_rows(rows=()).schedule == job.with_rows(()).schedule == ()
    assert result().known_from.total(sums=lambda _job, _timeline: {"ops": 3}) == {"ops": 3}
    assert result().known_from.derived(function=lambda _: 5) == 5
    assert model.even_stages(num_stages=2) == model.even_partition(2)
    assert metrics.slowed(factor=2).step_time_s == 2 * metrics.step_time_s
    assert training_result().curve.holds(target=float("inf"))
    assert PlanIssue("key", "problem", line=3).text(source="a.toml") == "a.toml:3:1: key: problem"
    assert INSTANCES["RunRecord"]().mean_bytes(op="pull") > 0


@pytest.mark.parametrize("class_name", ["Link", "ParallelismSection", "PlanIssue", "PlanKind"])
def test_copying_and_inspecting_do_not_warn(class_name):
    instance = INSTANCES[class_name]()
    assert pickle.loads(pickle.dumps(instance)) == copy.deepcopy(instance) == instance
    assert RENAMED_MEMBERS[class_name].keys() <= dict(inspect.getmembers(type(instance))).keys()


@pytest.mark.parametrize("changes", [{"model": {"name": "no such model"}}, {"pipeline": 3}])
def test_constructor_raises_a_plan_error_that_is_a_value_error(changes):
    arguments = {"model": "gpt2", "global_": 8, "gpu": "h100", "gpus_per_node": 2} | changes
    with pytest.raises(ValueError, match="problem") as caught:
        Plan(**arguments)
    assert isinstance(caught.value, PlanError)
    assert caught.value.exit_code == 2
    assert pickle.loads(pickle.dumps(caught.value)).faults == caught.value.faults


def test_pydantic_does_not_wrap_a_plan_error():
    tables = {"model": {"name": "gpt2"}, "batch": {"global": 8}, "cluster": {"device": "h100"}}
    with pytest.raises(PlanError):
        Plan.model_validate(tables | {"parallelism": {"pipeline": 3}})
