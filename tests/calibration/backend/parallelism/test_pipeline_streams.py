"""With one in-order stream per communicator, the backend's messages add no bubble to a pipeline.

Each rank runs the backend's own groups and runtime in a fake world, and logs its passes, messages
and waits. The logs are then timed as a GPU would run them. This shows the order of kernels, but not
their competition for SMs or links.
"""

from collections import Counter, defaultdict
from contextlib import ExitStack
from functools import cache
from graphlib import TopologicalSorter
from itertools import cycle
from math import inf
from typing import NamedTuple
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

from torch._C._distributed_c10d import FakeWork  # noqa: E402

from rehearsal.calibration.backend.communication.process_groups import create_process_groups  # noqa: E402
from rehearsal.calibration.backend.parallelism import pipeline as pipeline_module  # noqa: E402
from rehearsal.calibration.backend.parallelism.pipeline import (  # noqa: E402
    build_pipeline_runtime,
    find_microbatch_paths,
)
from rehearsal.calibration.backend.private_api.pipelining import PathStage  # noqa: E402
from rehearsal.calibration.backend.validating.fake_ranks import fake_world  # noqa: E402
from rehearsal.simulator.planning.plan import Plan  # noqa: E402
from rehearsal.simulator.primitives.schedules.actions import Action  # noqa: E402
from rehearsal.simulator.primitives.schedules.registry import (  # noqa: E402
    SCHEDULES,
    build_schedule,
)
from tests.calibration.backend.nccl_rules.communication_log import (  # noqa: E402
    LoggedCall,
    LoggedWait,
    log_messages,
)
from tests.calibration.backend.nccl_rules.log_replay import find_violations  # noqa: E402

PASS_TIMES = {"F": 1.0, "B": 2.0, "I": 1.0, "W": 1.0}
"""The time of all stages of a rank for one micro-batch."""


class Pipeline(NamedTuple):
    name: str
    num_chunks: int
    pp_size: int = 8
    num_microbatches: int = 32
    is_in_turns: bool = False

    @property
    def schedule(self):
        return build_schedule(self.name, self.pp_size, self.num_microbatches, self.num_chunks)

    @property
    def parallelism(self):
        keys = {"pipeline": self.pp_size, "schedule": self.name}
        keys |= {} if SCHEDULES[self.name].num_chunks else {"virtual_stages": self.num_chunks}
        tables = {
            "model": {"name": "llama3-8b", "sequence_length": 2048},
            "batch": {"global": self.num_microbatches, "micro": 1},
            "parallelism": keys,
            "cluster": {"device": "h100", "gpus_per_node": self.pp_size},
        }
        return Plan.from_mapping(tables).parallelism


@cache
def log_step(pipeline):
    """Return each rank's log, in which a pass is its kind, such as `F`."""
    return [log_rank(pipeline, rank) for rank in range(pipeline.pp_size)]


def log_rank(pipeline, rank):
    schedule = pipeline.schedule
    paths, kinds = find_microbatch_paths(schedule), (action.kind for action in schedule[rank])
    stages = {stage for _, stage in paths.local_stages(rank)}
    with fake_world(pipeline.pp_size, rank), log_messages(set()) as log, ExitStack() as patches:

        def log_passes(name):
            def logged(*args, **kwargs):
                log.events.append(next(kinds))
                return original(*args, **kwargs)

            original = getattr(PathStage, name)
            patches.enter_context(mock.patch.object(PathStage, name, logged))

        for name in ("forward_one_chunk", "backward_one_chunk", "backward_weight_one_chunk"):
            log_passes(name)
        patches.enter_context(mock.patch.object(FakeWork, "wait", log.wrap_wait(FakeWork.wait)))
        if pipeline.is_in_turns:
            patches.enter_context(
                mock.patch.object(pipeline_module, "to_torch_actions", list_in_turns)
            )
        runtime = build_pipeline_runtime(
            modules={stage: torch.nn.Linear(1, 1) for stage in stages},
            schedule=schedule,
            groups=create_process_groups(pipeline.parallelism, rank, "cpu"),
            loss_fn=lambda output, _: output.sum(),
            device=torch.device("cpu"),
            grad_ready_callbacks={},
            boundaries=[(((1, 1), torch.float32, i > 0),) for i in range(paths.num_stages + 1)],
        )
        batch = torch.zeros(pipeline.num_microbatches, 1)
        runtime.step(*[batch] * (0 in stages), target=batch, return_outputs=False)
        assert next(kinds, None) is None
    return log.events


def list_in_turns(schedule, paths):
    """List the actions as release 0.6 did, in which each ready rank advanced in every turn."""
    actions, done = {rank: [] for rank in range(len(schedule))}, {}
    queues = [list(pipeline_module._with_fsdp_actions(each, paths)) for each in schedule]
    for rank, queue in cycle(enumerate(queues)):
        if not any(queues):
            break
        if not queue or pipeline_module._estimate_end(queue[0], 0, done, paths) == inf:
            continue
        if not isinstance(action := queue.pop(0), Action):
            actions[rank].append(action)
            continue
        done[action] = 0
        actions[rank].append(pipeline_module._to_torch_action(action, paths, action.kind))
        for peer, message in pipeline_module._send_recv_actions(action, rank, paths):
            actions[peer].append(message)
    return actions


def replay(pipeline, message_time, *, is_shared=False):
    """Return the step time if each communicator and each rank's passes have an in-order stream.

    As in ProcessGroupNCCL, a send or receive starts after the passes that were launched before it,
    and a wait holds up the later passes. A message takes its time once both kernels have started.
    """
    ends, needs = {}, defaultdict(list)
    for rank, log in enumerate(log_step(pipeline)):
        last, messages, counts = {}, {}, Counter()
        for index, event in enumerate(log):
            if isinstance(event, LoggedCall) and event.peer is None:
                continue
            stream, node, duration = None, (rank, index), 0.0
            if isinstance(event, LoggedCall):
                edge = (rank, event.peer) if event.op == "send" else (event.peer, rank)
                counts[edge] += 1
                stream = "shared" if is_shared else event.group
                node, duration = (edge, counts[edge]), message_time
                messages[event.call_id] = node
            elif isinstance(event, LoggedWait):
                needs[node].append(messages[event.call_id])
            else:
                duration = PASS_TIMES[event] / pipeline.num_chunks
            needs[node] += [last[each] for each in (None, stream) if each in last]
            ends[node], last[stream] = duration, node
    return longest_path(ends, {node: [(each, 0.0) for each in needs[node]] for node in ends})


def ideal_time(pipeline, message_time):
    """Return the step time if a pass waits only for its rank and for its input to arrive."""
    schedule, durations, needs = pipeline.schedule, {}, defaultdict(list)

    def key(action, offset=0):
        return action.stage + offset, action.kind.replace("I", "B"), action.microbatch

    ranks = {key(action): rank for rank, actions in enumerate(schedule) for action in actions}
    for rank, actions in enumerate(schedule):
        for index, action in enumerate(actions):
            durations[key(action)] = PASS_TIMES[action.kind] / pipeline.num_chunks
            needs[key(action)] += [(key(actions[index - 1]), 0.0)] if index else []
            source = key(action, -1 if action.kind == "F" else 1)
            if action.kind != "W" and source in ranks:
                needs[key(action)].append((source, message_time * (ranks[source] != rank)))
    return longest_path(durations, needs)


def longest_path(durations, needs):
    """Return the last end of nodes that each start after some `(node, delay)` pairs."""
    ends, graph = {}, {node: [each for each, _ in needs[node]] for node in durations}
    for node in TopologicalSorter(graph).static_order():
        start = max((ends[each] + delay for each, delay in needs[node]), default=0.0)
        ends[node] = start + durations[node]
    return max(ends.values())


INTERLEAVED, PLAIN = Pipeline("interleaved", 2), Pipeline("1f1b", 1)
PIPELINES = [
    *(Pipeline(name, spec.num_chunks or 2) for name, spec in SCHEDULES.items()),
    Pipeline("interleaved", 4),
    # Between two ranks, activations and gradients share a direction.
    Pipeline("interleaved", 2, pp_size=2, num_microbatches=8),
    Pipeline("interleaved", 4, pp_size=4, num_microbatches=8),
]


@pytest.mark.parametrize("pipeline", PIPELINES, ids=lambda each: "-".join(map(str, each[:3])))
def test_schedule_is_within_2_percent_of_its_ideal_time(pipeline):
    for message_time in (0.0, 0.1 * PASS_TIMES["F"]):
        ideal = ideal_time(pipeline, message_time)
        assert replay(pipeline, message_time) == pytest.approx(ideal, rel=0.02)


@pytest.mark.parametrize("pipeline", PIPELINES, ids=lambda each: "-".join(map(str, each[:3])))
def test_schedule_does_not_deadlock_if_every_launch_blocks(pipeline):
    logs = [[each for each in log if isinstance(each, LoggedCall)] for log in log_step(pipeline)]
    assert not find_violations(logs)


def test_interleaving_beats_1f1b():
    """The ideal times are (m + (p - 1) / v) (F + B)."""
    assert (replay(INTERLEAVED, 0.0), replay(PLAIN, 0.0)) == (106.5, 117)


def test_every_direction_has_its_own_communicator():
    for rank, log in enumerate(log_step(INTERLEAVED)):
        calls = [each for each in log if isinstance(each, LoggedCall) and each.peer is not None]
        assert len({each.group for each in calls}) == 4
        assert {each.ranks == tuple(sorted((rank, each.peer))) for each in calls} == {True}
        assert len({(each.group, each.op) for each in calls}) == 4


def test_replay_shows_the_bubble_of_one_communicator():
    deep = Pipeline("interleaved", 4)
    assert replay(deep, 0.1, is_shared=True) > 1.05 * ideal_time(deep, 0.1)
    in_turns = [each._replace(is_in_turns=True) for each in (INTERLEAVED, PLAIN)]
    assert [replay(each, 0.0, is_shared=True) for each in in_turns] == [133, 117]
    assert replay(in_turns[0], 0.0) == 106.5
