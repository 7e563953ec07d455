"""The joblib backends for sweeps: local processes, Dask and Ray."""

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

from rehearsal.simulator.errors import MissingOptional, PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.prediction.sweeping.cache import code_version


class ClusterUnavailableError(RehearsalError):
    """Raised when a Dask or Ray cluster is unreachable or has no usable workers."""

    exit_code = 5


@dataclass(frozen=True, slots=True)
class SweepBackend:
    """A pool of worker processes for joblib.

    Fields:
        can_stream: Whether results arrive one by one rather than all together.
    """

    num_cores: int
    joblib_options: Mapping[str, Any]
    can_stream: bool = True


def get_backend_factory(address: str) -> Callable[[], AbstractContextManager[SweepBackend]]:
    """Return a function that connects to the cluster at `address`.

    Raises:
        PlanError: The address is not a Dask or Ray address.
    """
    factories = {"dask": _dask_backend, "ray": _ray_backend}
    match = fullmatch(r"(\w+)://([^/\s]+:\d+)/?", address)
    if not match or match[1] not in factories:
        problem = f"'{address}' is not a cluster address"
        hint = "use dask://host:port or ray://host:port"
        raise PlanError([PlanIssue("on", problem, hint)], "the request")
    return partial(factories[match[1]], match[2])


@contextmanager
def local_backend() -> Iterator[SweepBackend]:
    """Provide one process per available core.

    Raises:
        MissingOptional: joblib is not installed.
    """
    joblib = _import_optional("joblib", "rehearsal[sweep]")
    options = {"backend": "loky", "initializer": _get_worker_initializer(os.getpid())}
    yield SweepBackend(joblib.cpu_count(), options)


@cache
def _get_worker_initializer(parent_pid: int) -> Callable[[], None]:
    """Return the initializer, always the same object so that joblib reuses workers."""
    return partial(_initialize_worker, parent_pid)


def _initialize_worker(parent_pid: int) -> None:
    """Collect garbage as rarely as the parent, and leave signal handling to it.

    Terminals and batch systems signal every process of a program. The parent saves the finished
    results and stops the workers. If it is killed, the workers exit too.
    """
    gc.set_threshold(200_000, 50, 50)
    for name in ("SIGINT", "SIGTERM", "SIGHUP"):
        if hasattr(signal, name):  # Windows lacks some
            signal.signal(getattr(signal, name), signal.SIG_IGN)
    Thread(target=_exit_with_parent, args=(parent_pid,), daemon=True).start()


def _exit_with_parent(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(1.0)
    os._exit(1)


@contextmanager
def _dask_backend(address: str) -> Iterator[SweepBackend]:
    distributed = _import_optional("distributed", "rehearsal[cluster]")
    _import_optional("joblib", "rehearsal[cluster]")
    try:
        client = distributed.Client(f"tcp://{address}", set_as_default=False)
    except OSError:  # includes timeouts
        raise ClusterUnavailableError(f"cannot connect to a Dask scheduler at {address}") from None
    with client:
        num_cores = sum(client.ncores().values())
        if not num_cores:
            raise ClusterUnavailableError(f"the Dask cluster at {address} has no workers")
        _check_worker_versions(address, lambda: client.run(code_version).values())
        yield SweepBackend(num_cores, {"backend": "dask", "client": client})


@contextmanager
def _ray_backend(address: str) -> Iterator[SweepBackend]:
    ray = _import_optional("ray", "ray[client]")
    _import_optional("joblib", "rehearsal[sweep]")
    try:
        ray.init(address=f"ray://{address}", log_to_driver=False)
    # Also raised: ValueError without the client extra, RuntimeError on other versions.
    except (OSError, ValueError, RuntimeError) as error:
        raise ClusterUnavailableError(f"cannot connect to Ray at {address}: {error}") from None
    try:
        _check_worker_versions(address, lambda: [_ray_version(ray, address)])
        import_module("ray.util.joblib").register_ray()
        num_cores = int(ray.cluster_resources().get("CPU", 1))
        yield SweepBackend(num_cores, {"backend": "ray"}, can_stream=False)
    finally:
        ray.shutdown()


def _ray_version(ray: Any, address: str) -> str:
    try:
        version: str = ray.get(make_version_task(ray).remote())
    except ray.exceptions.RayError as error:
        problem = f"the workers at {address} cannot run rehearsal; is it installed there?"
        raise ClusterUnavailableError(f"{problem} Ray reported: {error}") from None
    return version


def make_version_task(ray: Any) -> Any:
    """Return a Ray task that reports the code version of its worker."""
    return ray.remote(_worker_version)


def _worker_version() -> str:
    # `ray.remote` takes plain functions only, and `code_version` is a cache object.
    return code_version()


def _check_worker_versions(address: str, get_versions: Callable[[], Iterable[str]]) -> None:
    """Raise unless all workers run the same version of the code as this process."""
    try:
        is_same = set(get_versions()) == {code_version()}
    except (ImportError, AttributeError):
        is_same = False
    if not is_same:
        problem = f"rehearsal is missing or has a different version on the workers at {address}"
        raise ClusterUnavailableError(f"{problem}; install the same version there")


def _import_optional(name: str, package: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        raise MissingOptional(name, f"pip install '{package}'") from None
