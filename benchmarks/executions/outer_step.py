"""Measure on a CPU what torchft's DiLoCo spends in each part of an exchange.

    python -m benchmarks.executions.outer_step [--megabytes N] [--tensors N] [--bucketize]

It needs `pip install torchft`. Two workers of one thread each average fp32 parameters over Gloo on
loopback. torchft's servers listen on all interfaces, so run it in a network namespace.

Each part's time is the least over the exchanges of the first worker. *Passes* divide it by the time
of one read or write of all parameters in an in-place addition, which removes this machine's memory
bandwidth. The all-reduce is given as CPU time per byte that a worker sends.
"""

from __future__ import annotations

import argparse
import os
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
from torch import distributed, multiprocessing, nn

from benchmarks import build_parser

NUM_WORKERS = 2
HOST = "127.0.0.1"
FRAGMENT_PARTS = {
    "_save_grads": "pseudo-gradient",
    "_save_local_parameters": "copy of the local parameters",
    "restore_parameters": "restore from the backup",
    "save_parameters": "save the backup",
    "_merge_parameters": "merge",
}

Times = dict[str, list[float]]


def time_method(owner: Any, method: str, times: list[float], clock: Callable[[], float]) -> None:
    """Replace a method with one that appends the time of each call to `times`."""
    function = getattr(owner, method)

    def timed(*args: Any, **kwargs: Any) -> Any:
        start = clock()
        result = function(*args, **kwargs)
        times.append(clock() - start)
        return result

    setattr(owner, method, timed)


def measure_exchanges(rank: int, lighthouse: str, arguments: argparse.Namespace) -> None:
    """Run one worker's exchanges; the first worker prints their times."""
    from torchft import Manager, ProcessGroupGloo  # noqa: PLC0415 - `--help` works without it
    from torchft.local_sgd import DiLoCo  # noqa: PLC0415

    torch.set_num_threads(1)
    numel = arguments.megabytes * 250_000 // arguments.tensors
    model = nn.ParameterList(torch.ones(numel) for _ in range(arguments.tensors))
    inner = torch.optim.SGD(model.parameters())
    outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    store = distributed.TCPStore(HOST, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=NUM_WORKERS,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=HOST,
        store_port=store.port,
        lighthouse_addr=lighthouse,
        replica_id=f"worker{rank}",
        hostname=HOST,
        init_sync=False,
    )
    diloco = DiLoCo(manager, [model], inner, outer, 1, use_bucketization=arguments.bucketize)
    (fragment,) = diloco._fragments  # noqa: SLF001 - its methods are the parts
    parts: Times = defaultdict(list)
    calls: Times = defaultdict(list)
    for method, name in FRAGMENT_PARTS.items():
        time_method(fragment, method, parts[name], time.thread_time)
    time_method(fragment, "_average_grads", parts["buckets and launches"], time.thread_time)
    time_method(outer, "step", parts["outer optimizer"], time.thread_time)
    time_method(manager, "start_quorum", calls["quorum"], time.perf_counter)
    time_method(manager, "should_commit", calls["commit"], time.perf_counter)
    time_method(inner, "step", calls["whole exchange"], time.perf_counter)
    other_threads = []
    additions = []
    with diloco, torch.no_grad():
        for _ in range(arguments.repeats):
            start = time.process_time() - time.thread_time()
            inner.step()  # without gradients, only the exchange runs
            other_threads.append(time.process_time() - time.thread_time() - start)
            start = time.thread_time()
            for backup, parameter in zip(fragment.original_parameters.values(), model, strict=True):
                parameter.add_(backup, alpha=1e-9)
            additions.append(time.thread_time() - start)
        for _ in range(arguments.repeats):  # workers arrive together only without an exchange
            manager.start_quorum()
    manager.shutdown(wait=False)
    if rank == 0:
        gigabytes = arguments.megabytes / 1e3
        pass_time = min(additions) / 3
        print(f"one pass: {gigabytes / pass_time:.1f} GB/s; load {os.getloadavg()[0]:.1f}")
        for name, times in parts.items():
            least = min(times[1:])  # the first exchange creates the momentum
            print(f"{name:<30}{least / gigabytes:7.3f} s/GB {least / pass_time:5.1f} passes")
        print(f"{'all-reduce, Gloo threads':<30}{min(other_threads[1:]) / gigabytes:7.3f} s/GB")
        for name, times in calls.items():
            print(f"{name:<30}{1e3 * min(times[1:]):7.1f} ms")


def main() -> None:
    """Start a lighthouse and the workers."""
    parser = build_parser(__doc__)
    parser.add_argument("--megabytes", type=int, default=512)
    parser.add_argument("--tensors", type=int, default=128)
    parser.add_argument("--repeats", type=int, default=6)
    parser.add_argument("--bucketize", action="store_true")
    arguments = parser.parse_args()
    from torchft.coordination import LighthouseServer  # noqa: PLC0415 - `--help` works without it

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    lighthouse = LighthouseServer(bind=f"{HOST}:0", min_replicas=NUM_WORKERS)
    address = f"http://{HOST}:{lighthouse.address().rpartition(':')[2]}"
    multiprocessing.spawn(measure_exchanges, (address, arguments), NUM_WORKERS)
    lighthouse.shutdown()


if __name__ == "__main__":
    main()
