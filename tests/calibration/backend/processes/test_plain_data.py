"""Ranks exchange plain data, whatever kind of job they run under a launcher."""

import json
import pickle
from collections import Counter

import numpy as np
import pytest

pytest.importorskip("torch")

import torch

from rehearsal.calibration.backend.errors import RankError
from rehearsal.calibration.backend.processes.failures import RankFailure
from rehearsal.calibration.backend.processes.rank_message_encoding import decode, encode
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from tests.calibration.backend.processes.test_launchers import free_port, run_concurrently
from tests.calibration.backend.small_plans import LLAMA, MLP, make_plan, with_grpo
from tests.paths import ROOT

# Python imports this at the start of every process, and so also in the ranks' fork server.
FORBID_OBJECTS = """
import torch.distributed.distributed_c10d as c10d
del c10d._tensor_to_object
"""


def test_values_arrive_with_their_types():
    value = {
        (1, "a"): [None, True, float("inf"), {2}],
        "record": RankFailure("lost", exit_code=9),
        "counts": Counter({0: 3}),
        "shape": (torch.Size([2, 3]), torch.bfloat16),
    }
    assert repr(decode(encode(value))) == repr(value)
    array = np.arange(6, dtype=np.float32).reshape(2, 3).T
    np.testing.assert_array_equal(decode(encode(array)), array, strict=True)
    meta = decode(encode(torch.empty(2, 3, device="meta", requires_grad=True).T))
    assert (meta.shape, meta.stride(), meta.requires_grad) == ((3, 2), (1, 3), True)


@pytest.mark.parametrize("error", [RankError("lost", 3), PlanError([PlanIssue("a", "is bad")])])
def test_errors_arrive_with_their_message(error):
    arrived = decode(encode(error))
    assert (type(arrived), str(arrived), vars(arrived)) == (type(error), str(error), vars(error))


@pytest.mark.parametrize("value", [print, object(), np.array([None]), make_plan(MLP)], ids=type)
def test_other_values_cannot_be_sent(value):
    with pytest.raises(TypeError, match="is not plain data"):
        encode(value)


@pytest.mark.parametrize(
    "node",
    [
        ["record", "builtins.print", ["tuple"]],
        ["record", "rehearsal.calibration.backend.processes.local_world.Path", ["dict"]],
        ["record", "rehearsal.calibration.backend.processes.local_world.ForkClient", ["dict"]],
        ["record", "rehearsal.simulator.errors.PlanError", ["dict", ["__dict__", ["dict"]]]],
        ["array", "O", [1], "AAAAAAAAAAA="],
        ["call"],
    ],
)
def test_a_message_can_name_nothing_but_a_known_record(node):
    with pytest.raises(ValueError, match="is not plain data"):
        decode(json.dumps(node).encode())


def test_a_pickle_is_refused():
    with pytest.raises(ValueError, match="is not plain data"):
        decode(pickle.dumps([1]))


JOBS = {
    "pipeline": (make_plan(MLP, parallelism__pipeline=2), "validate"),
    "replay": (
        make_plan(
            MLP, cluster__nodes=2, cluster__gpus_per_node=1, cluster__network__link="ethernet-10"
        ),
        "validate --compute timed",
    ),
    "servers": (
        make_plan(MLP, synchronization__scheme="downpour"),
        "run --checkpoint {}/state.npz",
    ),
    "rl": (make_plan(with_grpo(LLAMA), global_=None, sequence_length=None, tensor=2), "run"),
    "shards of a worker": (make_plan(LLAMA, scheme="downpour", tensor=2), "run"),
    "collective": (
        CollectivePlan(
            collective={"pattern": "all-reduce", "size": "1 kB"}, device="v100", gpus_per_node=2
        ),
        "run",
    ),
    "shared memory": (
        make_plan(
            MLP,
            synchronization__scheme="hogwild",
            cluster__device="xeon-e5-2670",
            cluster__fabric="qpi",
            cluster__cores=1,
        ),
        "run",
    ),
}


@pytest.mark.parametrize(("plan", "command"), JOBS.values(), ids=JOBS)
def test_launched_jobs_run_without_torchs_functions_for_objects(tmp_path, plan, command):
    (tmp_path / "sitecustomize.py").write_text(FORBID_OBJECTS)
    plan.save(tmp_path / "plan.toml")
    arguments = ["-m", "rehearsal", *command.format(tmp_path).split(), f"{tmp_path}/plan.toml"]
    variables = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port()}
    variables["PYTHONPATH"] = f"{tmp_path}:{ROOT}"
    report, _ = run_concurrently(
        ([*arguments, "--steps", "1"], variables | {"RANK": rank}) for rank in "01"
    )
    assert report
