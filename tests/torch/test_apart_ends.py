"""Workers apart whose processes end, and what others go on from."""

import os
import signal
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402
from small_plans import MLP, Worlds, plan_of  # noqa: E402

from rehearsal.calibration.torch_engine.apart.checkpoint import FORMAT, Checkpoint, load, save  # noqa: E402
from rehearsal.calibration.torch_engine.apart.coordinator import Coordinator  # noqa: E402
from rehearsal.calibration.torch_engine.apart.plans import own_plan, spared  # noqa: E402
from rehearsal.calibration.torch_engine.apart.training import train_apart  # noqa: E402
from rehearsal.calibration.torch_engine.errors import RankError, UnrunnableError  # noqa: E402
from rehearsal.calibration.torch_engine.measurement import measured_of  # noqa: E402
from rehearsal.calibration.torch_engine.parameter_servers.processes import num_processes  # noqa: E402
from rehearsal.calibration.torch_engine.processes.failures import Death  # noqa: E402
from rehearsal.calibration.torch_engine.processes.slots import host_slots, slots  # noqa: E402
from rehearsal.calibration.torch_engine.processes.world import World  # noqa: E402
from rehearsal.calibration.torch_engine.running import Options, run  # noqa: E402
from rehearsal.calibration.torch_engine.task import assign  # noqa: E402
from rehearsal.calibration.torch_engine.text import report  # noqa: E402
from rehearsal.simulator.prediction.step.job import prepare  # noqa: E402
from tests.oracles.single_process import deviation  # noqa: E402

ROUNDING = 5e-6
KEYS = {"synchronization__scheme": "backup-workers", "training__optimizer": "sgd"}
SERVED = plan_of(MLP, **KEYS, cluster__devices_per_node=3, batch__global=18)
BOUNDED = {"synchronization__scheme": "stale-synchronous"}
PAIR = plan_of(MLP, **KEYS | BOUNDED)


def ended(member, task, plan, victim):
    """Train, while the first worker ends another process of this world in step 3."""
    processes = [None] * member.size
    dist.all_gather_object(processes, os.getpid())

    def tell(place):
        member.tell(place)
        if member.rank == 0 and place == "step 3":
            os.kill(processes[victim], signal.SIGKILL)

    return train_apart(task, plan, replace(member, tell=tell))


def run_without(victim, plan=SERVED, **options):
    """Answers of a world of three workers, and a server if need be; one is ended."""
    task = assign(prepare(own_plan(plan)), warm_up=1, steps=4, **options)
    with World((*slots(3), *host_slots(num_processes(plan) - 3, "server on"))) as world:
        work = partial(ended, task=task, plan=plan, victim=victim)
        return world.run(work, spared=spared(plan))


def test_workers_go_on_without_one_that_ends_and_the_result_names_it():
    answers = run_without(1)
    assert answers[1] == Death(1, "was killed by SIGKILL")
    measured = measured_of(SERVED, 1, answers)
    assert len(measured.times) == 4
    assert measured.to_json()["deaths"] == [{"rank": 1, "how": answers[1].how}]
    assert "rank 1 was killed by SIGKILL; the other ranks continued" in report(measured)


@pytest.mark.parametrize(
    "keys",
    [
        {"scheme": "sandblaster", "portions": 9, "n_push": 2, "backup_portions": 0},
        {"scheme": "gossip", "exchange": "ad-psgd", "neighbors": "complete"},
    ],
)
def test_others_take_over_what_an_ended_worker_had(keys):
    plan = SERVED.replace({"synchronization": keys})
    answers = run_without(2, plan)
    assert answers[2] == Death(2, "was killed by SIGKILL")
    assert [len(answer.times) for answer in answers[:2]] == [4, 4]


def test_portions_of_a_replica_are_given_out_again_unless_they_have_arrived():
    coordinator = Coordinator(portions=3, backups=0)
    assert [coordinator.take(0, worker) for worker in (0, 0, 1)] == [0, 1, 2]
    assert coordinator.is_first(0, 0, 0)
    coordinator.arrived(0)
    assert coordinator.take(0, 1) is None
    coordinator.leave(1)
    assert coordinator.take(0, 0) == 2


def test_what_was_learnt_outlives_a_server(tmp_path):
    path = tmp_path / "learnt.npz"
    with pytest.raises(RankError, match=r"rank 3 \(server on node 0\): was killed by"):
        run_without(3, kept=path)
    assert 1 <= load(path, SERVED).steps <= 4


@pytest.fixture(scope="module")
def worlds():
    found = Worlds()
    yield found
    found.close()


@pytest.mark.parametrize(
    ("scheme", "optimizer", "workers"),
    [
        ("stale-synchronous", "sgd", 2),
        ("backup-workers", "adam", 2),  # states on servers
        ("diloco", "sgd", 2),  # of outer steps
        ("asynchronous-diloco", "adagrad", 1),  # of both
        ("local-sgd", "adam", 1),
    ],
)
def test_resumed_workers_learn_what_they_would_have_learnt_at_once(
    tmp_path, worlds, scheme, optimizer, workers
):
    path, device = tmp_path / "learnt.npz", {"cluster.devices_per_node": workers}
    keys = {"synchronization.scheme": scheme, "training.optimizer": optimizer}
    plan = plan_of(MLP).replace(keys | device)

    def trained(steps, **options):
        job = prepare(own_plan(plan))
        task = assign(job, warm_up=0, steps=steps, keeps_parameters=True, **options)
        work = partial(train_apart, task, plan)
        return worlds.run(work, num_processes(plan))[0].trained

    at_once = trained(3)
    trained(1, kept=path)
    then = trained(1, begun=load(path, plan))
    assert deviation(then, at_once) < ROUNDING


def test_a_checkpoint_without_states_of_optimizers_is_read(tmp_path):
    path = tmp_path / "learnt.npz"
    numbers = np.ones(PAIR.build_model().parameters, np.float32)
    np.savez(path, format=1, steps=3, weights=numbers)
    assert load(path, PAIR).steps == 3
    assert not load(path, PAIR).states


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (None, "No such file"),
        (b"not an archive", "not a checkpoint file"),
        ({"format": FORMAT, "steps": 1}, "checkpoint has 0 parameters"),
        ({"format": FORMAT + 1, "steps": 1}, f"this version reads format {FORMAT}"),
        ({"weights": np.ones(3)}, "not a checkpoint file"),
        ({"format": FORMAT, "steps": 1, "states/adam": 1}, "not a checkpoint file"),
    ],
)
def test_what_is_no_checkpoint_of_a_plan_is_refused_in_a_sentence(tmp_path, content, said):
    path = tmp_path / "learnt.npz"
    if isinstance(content, bytes):
        path.write_bytes(content)
    elif content is not None:
        np.savez(path, **content)
    with pytest.raises(UnrunnableError, match=said):
        run(PAIR, Options(resume=path))


def test_a_checkpoint_is_replaced_as_a_whole(tmp_path):
    path = tmp_path / "learnt.npz"
    numbers = {"a.weight": np.ones(PAIR.build_model().parameters, np.float32)}
    save(path, Checkpoint(2, numbers))
    with pytest.raises(ValueError, match="no number"):
        save(path, Checkpoint(3, {"a.weight": Unwritable()}))
    assert load(path, PAIR).steps == 2
    assert list(tmp_path.iterdir()) == [path]


class Unwritable:
    def __array__(self, *args, **kwargs):
        raise ValueError("no number")


def test_only_workers_that_exchange_parameters_keep_them(tmp_path):
    plan = plan_of(MLP)
    with pytest.raises(UnrunnableError, match=r"--checkpoint requires a scheme"):
        run(plan, Options(checkpoint=tmp_path / "learnt.npz"))
