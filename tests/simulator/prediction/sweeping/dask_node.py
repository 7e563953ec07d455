"""Run a Dask scheduler or worker on loopback: `dask_node.py [SCHEDULER]`."""

import argparse
import asyncio
import sys

import dask
from distributed import Scheduler, Worker, utils

LOOPBACK = "127.0.0.1"


async def serve(scheduler):
    # Dask would otherwise look up its route to an internet host.
    utils._get_ip = lambda *_, **__: LOOPBACK
    options = {"host": LOOPBACK, "dashboard": False}
    node = Worker(scheduler, nthreads=1, **options) if scheduler else Scheduler(**options)
    async with node:
        sys.stdout.write(f"{node.address}\n")
        sys.stdout.flush()
        await node.finished()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scheduler", nargs="?", help="its address, to run a worker")
    options = parser.parse_args()
    dask.config.set({"distributed.worker.memory.terminate": False})
    asyncio.run(serve(options.scheduler))
