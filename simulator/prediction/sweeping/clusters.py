"""Which processes joblib hands tasks to: of this machine, of Dask or of Ray."""

from __future__ import annotations

import gc
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import cache, partial
from importlib import import_module
from re import fullmatch
from threading import Thread
from typing import Any

from rehearsal.simulator.errors import Fault, MissingOptional, PlanError, RehearsalError
from rehearsal.simulator.prediction.sweeping.kept import code_version


class NoCluster(RehearsalError):  # noqa: N818 - says what holds
    """Nobody answers at the address of a cluster, or no worker that could help."""

    exit_code = 5


@dataclass(frozen=True, slots=True)
class Backend:
    """Processes that take tasks.

    Fields:
        cores: of all of them [1].
        options: of `joblib.Parallel`.
        can_stream: whether results come one by one, instead of all together.
    """

    cores: int
    options: Mapping[str, Any]
    can_stream: bool = True


def backend_of(address: str) -> Callable[[], AbstractContextManager[Backend]]:
    """What connects to a cluster.

    Raises:
        PlanError: this is no address of one.
    """
    kinds = {"dask": _dask, "ray": _ray}
    found = fullmatch(r"(\w+)://([^/\s]+:\d+)/?", address)
    if not found or found[1] not in kinds:
        problem = f"'{address}' is not a cluster address"
        remedy = "use dask://host:port or ray://host:port"
        raise PlanError([Fault("on", problem, remedy)], "the request")
    return partial(kinds[found[1]], found[2])


@contextmanager
def local() -> Iterator[Backend]:
    """A process for each core that this one may use.

    Raises:
        MissingOptional: joblib is not installed.
    """
    joblib = _loaded("joblib", "rehearsal[sweep]")
    options = {"backend": "loky", "initializer": _beginning(os.getpid())}
    yield Backend(joblib.cpu_count(), options)


@cache
def _beginning(parent: int) -> Callable[[], None]:
    """What each process begins with; the same object, so that joblib keeps them."""
    return partial(_begin, parent)


def _begin(parent: int) -> None:
    """Look for garbage as seldom as the first process, and leave signals to it.

    Terminals and batch systems send them to all processes of a program; the first one
    keeps what is finished, and ends the others. If it is killed, they end as well.
    """
    gc.set_threshold(200_000, 50, 50)
    for name in ("SIGINT", "SIGTERM", "SIGHUP"):
        if hasattr(signal, name):  # Windows has not all
            signal.signal(getattr(signal, name), signal.SIG_IGN)
    Thread(target=_end_with, args=(parent,), daemon=True).start()


def _end_with(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(1.0)
    os._exit(1)


@contextmanager
def _dask(address: str) -> Iterator[Backend]:
    distributed = _loaded("distributed", "rehearsal[cluster]")
    _loaded("joblib", "rehearsal[cluster]")
    try:
        client = distributed.Client(f"tcp://{address}", set_as_default=False)
    except OSError:  # a timeout is one as well
        raise NoCluster(f"cannot connect to a Dask scheduler at {address}") from None
    with client:
        cores = sum(client.ncores().values())
        if not cores:
            raise NoCluster(f"the Dask cluster at {address} has no workers")
        _check(address, lambda: client.run(code_version).values())
        yield Backend(cores, {"backend": "dask", "client": client})


@contextmanager
def _ray(address: str) -> Iterator[Backend]:
    ray = _loaded("ray", "ray[client]")
    _loaded("joblib", "rehearsal[sweep]")
    try:
        ray.init(address=f"ray://{address}", log_to_driver=False)
    # Also raised: ValueError without the client extra, RuntimeError on other versions.
    except (OSError, ValueError, RuntimeError) as error:
        raise NoCluster(f"cannot connect to Ray at {address}: {error}") from None
    try:
        _check(address, lambda: [_ray_version(ray, address)])
        import_module("ray.util.joblib").register_ray()
        cores = int(ray.cluster_resources().get("CPU", 1))
        yield Backend(cores, {"backend": "ray"}, can_stream=False)
    finally:
        ray.shutdown()


def _ray_version(ray: Any, address: str) -> str:
    try:
        version: str = ray.get(version_task(ray).remote())
    except ray.exceptions.RayError as error:
        problem = f"the workers at {address} cannot run rehearsal; is it installed there?"
        raise NoCluster(f"{problem} Ray reported: {error}") from None
    return version


def version_task(ray: Any) -> Any:
    """Ray task that returns the code version of the worker that runs it."""
    return ray.remote(_worker_version)


def _worker_version() -> str:
    # `ray.remote` takes plain functions only, and `code_version` is a cache object.
    return code_version()


def _check(address: str, versions: Callable[[], Iterable[str]]) -> None:
    """Refuse workers that would have other answers, or none."""
    try:
        is_same = set(versions()) == {code_version()}
    except (ImportError, AttributeError):
        is_same = False
    if not is_same:
        problem = f"rehearsal is missing or has a different version on the workers at {address}"
        raise NoCluster(f"{problem}; install the same version there")


def _loaded(name: str, package: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        raise MissingOptional(name, f"pip install '{package}'") from None
