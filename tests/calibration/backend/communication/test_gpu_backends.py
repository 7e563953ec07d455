"""What runs on GPUs uses NCCL and torch's attention kernel, and servers need no GPU."""

from dataclasses import replace
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402

from rehearsal.calibration.backend import runner  # noqa: E402
from rehearsal.calibration.backend.measuring.measurement import ExecutionMeasurement  # noqa: E402
from rehearsal.calibration.backend.plan_support.attention_choice import find_attention_kernel  # noqa: E402
from rehearsal.calibration.backend.processes import plan_ranks  # noqa: E402
from rehearsal.calibration.backend.processes.gpus import NCCL_BACKEND  # noqa: E402
from rehearsal.calibration.backend.processes.rank_loop import RankContext, new_group  # noqa: E402
from rehearsal.calibration.backend.training.training_task import build_task  # noqa: E402
from rehearsal.calibration.backend.validating import validation  # noqa: E402
from rehearsal.calibration.devices import Device  # noqa: E402
from rehearsal.simulator.prediction.freeze import freeze_plan  # noqa: E402
from rehearsal.simulator.prediction.step.job import build_job  # noqa: E402
from tests.calibration.backend.layout_plans import scheme_case  # noqa: E402
from tests.calibration.backend.nccl_rules import check_nccl_rules  # noqa: E402
from tests.calibration.backend.nccl_rules.communication_log import LoggedCall  # noqa: E402
from tests.calibration.backend.nccl_rules.tensor_placement import DEVICE  # noqa: E402
from tests.calibration.backend.small_plans import LLAMA, MLP, make_plan  # noqa: E402

SERVERS = {"synchronization__scheme": "parameter-server"}
DEVICE_SUMS = SERVERS | {"synchronization__sum_on": "device", "synchronization__bucket": "2 kB"}


def test_only_groups_of_workers_get_nccl():
    def run_as_rank_0(task, backend, **_):
        with mock.patch.object(dist, "new_group", lambda *_, backend, **__: backend):
            return [backend, *task(RankContext(0, 3, print))]

    ranks = plan_ranks.PlanRanks(freeze_plan(make_plan(MLP, **SERVERS)), runner.ExecutionOptions())
    with mock.patch.object(plan_ranks, "start_world") as start_world:
        start_world().__enter__().run = run_as_rank_0
        backends = ranks.run(lambda _: list(map(new_group, (None, [0, 2], [0, 1]))), NCCL_BACKEND)
    assert backends == ["gloo", "gloo", "gloo", NCCL_BACKEND]  # the first is the world's


@pytest.mark.parametrize(
    ("changes", "operation"),
    [
        (DEVICE_SUMS, "send"),
        (DEVICE_SUMS | {"synchronization__dedicated_servers": True}, "send"),
        (
            {"synchronization__scheme": "elastic-averaging", "synchronization__workers": 1},
            "c10d.broadcast_",
        ),
    ],
    ids=["device sums", "device sums and a server", "EASGD"],
)
def test_gpus_of_a_node_exchange_parameters_over_nccl(worlds, changes, operation):
    plan = make_plan(MLP, cluster__network__link="infiniband-ndr", **changes)
    result = check_nccl_rules(plan, worlds=worlds)
    assert (result.violations, result.comparison.comm_mismatches) == ([], [])
    calls = [call for call in result.logs[1] if isinstance(call, LoggedCall)]
    in_node = [call for call in calls if call.op == operation and call.peer in {None, 0}]
    # Control messages, which are Gloo's by design, carry no parameters.
    placements = {call.placement for call in in_node if call.peer == 0 or not call.is_gloo}
    assert placements - {None} == {DEVICE}  # None: a buffer of DDP


@pytest.mark.parametrize("scheme", ["all-reduce", "local-sgd"])
@pytest.mark.parametrize("algorithm", ["auto", "ring", "tree"])
def test_gpus_behind_switches_send_only_what_nccl_lacks_from_python(worlds, scheme, algorithm):
    cluster = {"cluster__network__topology": "leaf-spine"}
    plan_toml, overrides = scheme_case(scheme, 2, 2, cluster, algorithm=algorithm)
    result = check_nccl_rules(make_plan(plan_toml, **overrides), worlds=worlds)
    assert (result.violations, result.comparison.comm_mismatches) == ([], [])
    has_sends = any(call.op == "send" for call in result.logs[0] if isinstance(call, LoggedCall))
    is_listed = any("send/recv calls" in each.reason for each in result.comparison.measured.changes)
    assert has_sends == is_listed == (algorithm == "tree")


def test_ranks_report_the_attention_kernel_only_if_torch_selects_a_named_one():
    llama, mlp = (build_task(build_job(freeze_plan(make_plan(plan)))) for plan in (LLAMA, MLP))
    assert find_attention_kernel(llama.plan, "cpu") == ""
    with mock.patch.object(Device, "attention_kernel", return_value="cudnn"):
        assert (
            find_attention_kernel(llama.plan, "cpu"),
            find_attention_kernel(mlp.plan, "cpu"),
        ) == ("cudnn", "")


def test_prediction_uses_the_attention_kernel_that_ran():
    changes = {"model__sequence_length": 32768, "model__hidden": 512, "training__precision": "bf16"}
    plan = make_plan(LLAMA, cluster__device="h100", **changes)
    measured = ExecutionMeasurement(
        step_times=(1.0,), warm_up=0, world_size=2, samples=8, tokens=8, comm_table=()
    )

    def predict(kernel):
        ran = replace(measured, environment={"attention": kernel})
        with mock.patch.object(runner, "_train", return_value=(ran, [])):
            return validation.predict_and_run(
                "", plan, runner.ExecutionOptions()
            ).predicted.step_time_s

    assert predict("cudnn") < 0.9 * predict("flash-2")
