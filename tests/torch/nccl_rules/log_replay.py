"""Checks the message logs of all ranks against the rules of ProcessGroupNCCL.

* Gloo cannot send or receive GPU tensors.
* Under `cuda:nccl,cpu:gloo` a tensor's device selects the backend, so all ranks of a
  call must pass the same kind.
* NCCL has no tags: the k-th send to a rank meets that rank's k-th receive.
* Up to torch 2.14, a group has one communicator for collectives and batches, and one per pair of
  ranks for unbatched sends and receives. The first use of a communicator blocks until all its ranks
  use it.
* Since 2.15, a group has a single communicator, which is created with the group. A plan must pass
  under both rules.
* Each communicator runs its kernels in order, and a kernel ends only when its peers' kernels run.
  Buffering, which can hide a deadlock at small sizes, is not assumed.

Sources: NCCL user guide, "Point-to-point communication"; ProcessGroupNCCL.hpp; the
docstring of `torch.distributed.batch_isend_irecv`; pytorch/pytorch#108378.
"""

from collections import Counter, defaultdict, deque

from tests.torch.nccl_rules.communication_log import LoggedCall, LoggedWait
from tests.torch.nccl_rules.tensor_placement import DEVICE, HOST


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
    for has_pair_communicators in (True, False):
        replay = _DeadlockReplay(logs, nccl_messages, has_pair_communicators)
        violations = violations or replay.find_deadlocks()
    return violations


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


def _communicator(rank, call, has_pair_communicators):
    """Identify a call's communicator by group, ranks and whether it is per pair."""
    if call.peer is None or call.is_batched or not has_pair_communicators:
        return call.group, call.ranks, False
    return call.group, tuple(sorted((rank, call.peer))), True


class _DeadlockReplay:
    """Finds deadlocks by replaying the ranks' NCCL calls until no rank can advance."""

    def __init__(self, logs, messages, has_pair_communicators):
        self.has_pair_communicators = has_pair_communicators
        self.calls, self.peer_kernels = {}, defaultdict(list)
        for calls in messages:
            kernels = [(rank, call.call_id) for rank, call in calls.items()]
            for kernel, call in zip(kernels, calls.values(), strict=True):
                self.calls[kernel] = call
                self.peer_kernels[kernel].append(kernels)
        self.programs = [
            deque(event for event in log if (rank, event.call_id) in self.calls)
            for rank, log in enumerate(logs)
        ]
        self.streams, self.joined_ranks = defaultdict(deque), defaultdict(set)
        self.launched, self.running, self.done = set(), set(), set()

    def find_deadlocks(self):
        progress = None
        while progress != (current := self._progress_counters()):
            progress = current
            for rank, program in enumerate(self.programs):
                while program and self._try_event(rank, program[0]):
                    program.popleft()
            for stream in self.streams.values():
                self._advance(stream)
        stuck_kernels = [
            (rank, pending_events[0].call_id)
            for rank, pending_events in enumerate(self.programs)
            if pending_events
        ]
        stuck_kernels = [stream[0] for stream in self.streams.values() if stream] or stuck_kernels
        return {f"{self.calls[kernel].source}: deadlock under NCCL" for kernel in stuck_kernels}

    def _progress_counters(self):
        num_joined = sum(map(len, self.joined_ranks.values()))
        return sum(map(len, self.programs)), num_joined, len(self.running), len(self.done)

    def _try_event(self, rank, event):
        """Try to execute a rank's next call or wait; return False if it would block."""
        kernel = rank, event.call_id
        if isinstance(event, LoggedWait):
            return kernel in self.done
        communicator = _communicator(rank, event, self.has_pair_communicators)
        self.joined_ranks[communicator].add(rank)
        is_complete = len(self.joined_ranks[communicator]) == len(communicator[1])
        if self.has_pair_communicators and not is_complete:
            return False
        if kernel not in self.launched:
            self.launched.add(kernel)
            self.streams[rank, communicator].append(kernel)
        return True

    def _advance(self, stream):
        while stream:
            self.running.add(stream[0])
            if not all(map(self.running.issuperset, self.peer_kernels[stream[0]])):
                return
            self.done.add(stream.popleft())
