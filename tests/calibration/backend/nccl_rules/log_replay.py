"""Checks the message logs of all ranks against the rules of ProcessGroupNCCL.

* Gloo cannot send or receive GPU tensors.
* Under `cuda:nccl,cpu:gloo` a tensor's device selects the backend, so all ranks of a
  call must pass the same kind.
* NCCL has no tags: the k-th send to a rank meets that rank's k-th receive.
* Every launch blocks its host until its peers launch it. A launch is a collective, a send, a
  receive, a batch of these, or the creation of a group. The peers of a group's first collective or
  batch are all its ranks.

NCCL blocks less often: to create a communicator, to connect a direction at its first message, and
when CUDA synchronizes while a kernel waits for its peer. A plan that obeys the rule is safe in all
these cases, whichever streams and communicators a release of torch uses, and without buffering.

Sources: NCCL user guide, "Point-to-point communication" and "Using multiple NCCL communicators
concurrently"; the docstring of `torch.distributed.batch_isend_irecv`; pytorch/pytorch#108378.
"""

from collections import Counter, defaultdict, deque

from tests.calibration.backend.nccl_rules.communication_log import LoggedCall
from tests.calibration.backend.nccl_rules.tensor_placement import DEVICE, HOST


def find_violations(logs, backend="nccl"):
    """Return a description of each NCCL or Gloo rule that the ranks' logged calls break."""
    violations, nccl_messages = set(), []
    for calls in _match_calls(logs):
        call = next(iter(calls.values()))
        placements = {rank_call.placement for rank_call in calls.values()}
        if call.is_gloo or backend == "gloo":
            # Torch's own buffers are unmarked, and on the GPU like the model.
            is_on_gpu = DEVICE in placements or not (HOST in placements or call.is_gloo)
            if call.peer is not None and is_on_gpu:
                violations.add(f"{call.source}: Gloo cannot send or receive a GPU tensor")
        elif {HOST, DEVICE} <= placements:
            violations.add(f"{call.source}: some ranks call NCCL and others Gloo")
        elif HOST not in placements:
            nccl_messages.append(calls)
            violations |= set(_find_mismatches(calls))
    return violations or _find_deadlocks(logs, nccl_messages)


def _match_calls(logs):
    """Match each call with its peers' calls; return a rank-to-call mapping per message."""
    messages = defaultdict(dict)
    for rank, log in enumerate(logs):
        count_by_channel = Counter()
        for call in (event for event in log if isinstance(event, LoggedCall)):
            direction = {"send": (rank, call.peer), "recv": (call.peer, rank)}.get(call.op)
            channel = call.group, call.ranks, direction
            messages[channel, count_by_channel[channel]][rank] = call
            count_by_channel[channel] += 1
    return messages.values()


def _find_mismatches(calls):
    call = next(iter(calls.values()))
    if len(calls) != (len(call.ranks) if call.peer is None else 2):
        yield f"{call.source}: {call.op} is not matched by all its peers"
    if len({(rank_call.size, rank_call.tag) for rank_call in calls.values()}) > 1:
        yield f"{call.source}: a send meets a receive of another size or tag"
    if len({rank_call.is_batched for rank_call in calls.values()}) > 1:
        yield f"{call.source}: only one side is batched, so the communicators differ"


def _iter_first_uses(logs, messages):
    """Yield the launches that create each group's communicator, up to torch 2.14.

    Unbatched sends and receives have one per pair of ranks, which involves no further rank.
    """
    launches = {(rank, call.call_id) for calls in messages for rank, call in calls.items()}
    first_ids = defaultdict(dict)
    for rank, log in enumerate(logs):
        for call in log:
            is_nccl_call = isinstance(call, LoggedCall) and (rank, call.call_id) in launches
            if is_nccl_call and call.op != "new_group" and (call.peer is None or call.is_batched):
                first_ids[call.group, call.ranks].setdefault(rank, call.call_id)
    for (_, ranks), ids in first_ids.items():
        yield {(rank, ids.get(rank)) for rank in ranks}


def _find_deadlocks(logs, messages):
    """Advance each rank past a launch once its peers have reached theirs; report those stuck."""
    sources, peers = {}, defaultdict(set)
    for calls in messages:
        for rank, call in calls.items():
            sources[rank, call.call_id] = call.source
    meetings = [{(rank, call.call_id) for rank, call in calls.items()} for calls in messages]
    for launches in (*meetings, *_iter_first_uses(logs, messages)):
        for launch in launches:
            peers[launch] |= launches
    programs = [
        deque(filter(sources.__contains__, dict.fromkeys((rank, event.call_id) for event in log)))
        for rank, log in enumerate(logs)
    ]
    reached = set()
    while programs := [program for program in programs if program]:
        reached.update(program[0] for program in programs)
        unblocked = [program for program in programs if peers[program[0]] <= reached]
        if not unblocked:
            break
        for program in unblocked:
            program.popleft()
    return {f"{sources[program[0]]}: deadlock under NCCL" for program in programs}
