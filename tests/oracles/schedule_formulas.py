"""Turn pipeline schedules into ops, and give their published bubble and memory formulas."""

from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import KernelSequence, Op, SimulatedRank, Workload
from rehearsal.simulator.timing.op_timing import OpTiming


def build_schedule_workload(schedule, times, send_time=0.0, pairs=None):
    """Return the ops of a schedule and their timings.

    `times` has the duration of each pass kind, and sends overlap with compute. `pairs` maps a
    forward pass to the backward pass that runs with it as one op.
    """
    pairs = pairs or {}
    rank_by_action = {
        action: rank for rank, rank_schedule in enumerate(schedule) for action in rank_schedule
    }
    times = {"B": times["I"] + times["W"], "send": send_time, **times}
    times["pair"] = times["F"] + times["B"]
    sequences = {kind: KernelSequence(kind, "forward", ()) for kind in times}
    timings = {
        sequences[kind]: OpTiming(time, time, 0.0, time, 0.0) for kind, time in times.items()
    }
    sending_actions = {
        dep
        for action, rank in rank_by_action.items()
        for dep in pass_dependencies(action, rank_by_action)
        if rank_by_action[dep] != rank
    }
    pending_ops = []  # name, rank, stream, sequence, dependency names
    forward_by_backward = {backward: forward for forward, backward in pairs.items()}
    for action, rank in rank_by_action.items():
        if action in forward_by_backward:
            continue
        op_actions = [action, pairs[action]] if action in pairs else [action]
        deps = [
            ("send", dep) if rank_by_action[dep] != rank else dep
            for op_action in op_actions
            for dep in pass_dependencies(op_action, rank_by_action)
        ]
        kind = "pair" if action in pairs else action.kind
        pending_ops.append((action, rank, "compute", sequences[kind], deps))
        for op_action in op_actions:
            if op_action in sending_actions:
                stream = "send-forward" if op_action.kind == "F" else "send-backward"
                name = ("send", op_action)
                pending_ops.append((name, rank, stream, sequences["send"], [action]))
    index_by_name = {pending[0]: i for i, pending in enumerate(pending_ops)}
    index_by_name |= {
        backward: index_by_name[forward] for backward, forward in forward_by_backward.items()
    }
    ops = tuple(
        Op(str(name), (rank,), stream, sequence, tuple(index_by_name[dep] for dep in deps), False)
        for name, rank, stream, sequence, deps in pending_ops
    )
    sim_ranks = tuple(SimulatedRank(0, rank, 0, 1) for rank in range(len(schedule)))
    return Workload(sim_ranks, ops), timings


def pass_dependencies(action, existing):
    """Return the passes in `existing` that `action` waits for."""
    stage, kind, microbatch = action
    if kind == "F":
        candidates = [Action(stage - 1, "F", microbatch)]
    elif kind == "W":
        candidates = [Action(stage, "I", microbatch)]
    else:
        candidates = [
            Action(stage, "F", microbatch),
            Action(stage + 1, "I", microbatch),
            Action(stage + 1, "B", microbatch),
        ]
    return [candidate for candidate in candidates if candidate in existing]


def expected_bubble(name, pipeline, microbatches, chunks, times):
    """Return the published bubble time, or None if there is no closed form.

    For GPipe, 1F1B and interleaving it is measured over the whole step. For the others it is
    measured from the slowest rank's first pass to its last. Times cover a whole rank, with W ≤ I ≤
    F.
    """
    p, m, v = pipeline, microbatches, chunks
    forward, dgrad, wgrad = times["F"], times["I"], times["W"]
    microbatch_time = forward + dgrad + wgrad
    if name == "naive":  # one rank works at a time
        return (p - 1) * m * microbatch_time
    if name in {"gpipe", "1f1b"}:  # arXiv:1811.06965, section 2.3
        return (p - 1) * microbatch_time
    if name == "interleaved":  # arXiv:2104.04473, section 2.2
        return (p - 1) * microbatch_time / v
    if name == "zb-h1":  # arXiv:2401.10241, table 2; derived for m < p
        return (p - 1) * (forward + dgrad - wgrad) + max(p - m, 0) * wgrad
    if name == "zb-h2":  # the same
        short_step_penalty = max(2 * p - 1 - m, 0) * wgrad
        return max(0.0, (p - 1) * (forward + dgrad - 2 * wgrad) + short_step_penalty)
    if name == "zb-v" and forward == dgrad == wgrad:
        return 0.0
    if name == "dualpipe":
        # arXiv:2412.19437, table 2, has (p / 2 - 1) (F + I + W + B - 3 W), B = I + W, for
        # overlapped pairs. Sequential passes take I less. If a forward pass is longer than a full
        # backward pass, it takes that pass's place.
        return (p // 2 - 1) * (forward + max(forward, dgrad + wgrad) - 2 * wgrad)
    return None


def expected_in_flight(name, rank, pipeline, microbatches, chunks):
    """Return a rank's peak number of in-flight forward passes, or None if it has no formula."""
    p, m, v = pipeline, microbatches, chunks
    if name == "naive":
        return 1
    if name == "gpipe":
        return m
    if name == "1f1b":
        return min(m, p - rank)
    if name == "interleaved":
        num_chunks = m * v
        warm_up = 2 * (p - rank - 1) + (v - 1) * p + 1
        return num_chunks if m == p else min(num_chunks, warm_up)
    if name == "zb-h1":
        return min(m, p)
    if name == "zb-h2":
        return min(m, 2 * p - 1)
    if name == "zb-v":
        return 2 * p
    if name == "dualpipe":
        return p + 1
    if name == "dualpipe-v":
        return 2 * p + 1
    return None
