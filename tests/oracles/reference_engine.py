"""A slow reference simulator of op end times that shares no code with the real engines.

Each rank has an ordered list of the ops that its host issues, and one per stream. The engine
iterates over all ops to a fixed point:

    ready = latest end of the op's stream predecessors and dependencies
    host  = latest time at which the hosts of its ranks reach it; for a blocking
            op, no earlier than `ready`
    end   = max(ready + GPU time, host + time from first launch to completion)

After a blocking op, a host is free at `host` plus the op's host time. Otherwise it is free that
long after it reached the op, without waiting for other ranks.
"""


def simulate_reference(workload, timings):
    """Return the end time of every op, or None for an op that can never run."""
    ops = workload.ops
    queues = {}  # by rank, and by rank and stream: ops in order
    predecessor = {}  # by queue and op: the previous op in it, if any
    for i, op in enumerate(ops):
        for rank in op.ranks:
            for queue_key in (rank, (rank, op.stream)):
                program = queues.setdefault(queue_key, [])
                predecessor[queue_key, i] = program[-1:]
                program.append(i)
    end_times = {}  # by op
    host_free_times = {}  # by rank and op: when the host is done with it

    def host_arrival_time(rank, i):
        """Return when a rank's CPU is free to launch op `i`, or None if that is not yet known."""
        earlier = [host_free_times.get((rank, j)) for j in predecessor[rank, i]]
        return earlier[0] if earlier else 0.0

    def try_resolve(i):
        op, timing = ops[i], timings[ops[i].sequence]
        arrival_by_rank = {rank: host_arrival_time(rank, i) for rank in op.ranks}
        if not op.blocks_host:
            for rank, time in arrival_by_rank.items():
                if time is not None:
                    host_free_times[rank, i] = time + timing.host_time
        stream_predecessors = [
            j for op_rank in op.ranks for j in predecessor[(op_rank, op.stream), i]
        ]
        dep_ends = [end_times.get(j) for j in (*stream_predecessors, *op.dependencies)]
        if None in dep_ends or None in arrival_by_rank.values():
            return
        ready = max(dep_ends, default=0.0)
        host = max(arrival_by_rank.values())
        if op.blocks_host:
            host = max(host, ready)
            for rank in op.ranks:
                host_free_times[rank, i] = host + timing.host_time
        end_times[i] = max(ready + timing.device_time, host + timing.end_if_idle)

    num_resolved = -1
    while num_resolved < len(end_times) + len(host_free_times):
        num_resolved = len(end_times) + len(host_free_times)
        for i in range(len(ops)):
            if i not in end_times:
                try_resolve(i)
    return [end_times.get(i) for i in range(len(ops))]
