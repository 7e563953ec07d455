"""Shared pytest setup: Hypothesis profile, marks, and cache and NCCL fixtures."""

import gc
import os
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import settings

from rehearsal.simulator.pricing.nccl import topology

# Match the CLI's GC settings: plans create many objects but few cycles.
gc.set_threshold(200_000, 50, 50)

# Use the same examples in every run, however slow the machine.
settings.register_profile("rehearsal", derandomize=True, deadline=None)
settings.load_profile("rehearsal")

# A busy machine can make multi-process tests time out. Only a timeout is retried: any
# other failure may be a race, which a retry would hide.
TIMEOUT_PATTERNS = ["Timeout", "(?i)timed out", "no answer in", "the others waited"]
MULTI_PROCESS_PATHS = (
    "torch",
    "calibration/emulation",
    "simulator/test_signals_and_atomic_writes.py",
    "simulator/test_progress.py",
    "simulator/test_sweeping.py",
)


# Everything in these folders and files belongs to `make test-slow`.
SLOW_PATHS = (
    "torch",
    "calibration/emulation",
    "runs/test_published_system_claims.py",
    "simulator/network/test_fair_rates.py",
    "simulator/network/test_fluid_network.py",
    "simulator/test_plan_fuzz.py",
    "test_install.py",
    "../notebooks",
)


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items):
    retried_paths = [Path(__file__).parent / path for path in MULTI_PROCESS_PATHS]
    slow_paths = [(Path(__file__).parent / path).resolve() for path in SLOW_PATHS]
    for item in items:
        if any(map(item.path.resolve().is_relative_to, slow_paths)):
            item.add_marker(pytest.mark.slow)
        if any(map(item.path.is_relative_to, retried_paths)):
            item.add_marker(pytest.mark.flaky(reruns=1, only_rerun=TIMEOUT_PATTERNS))


@pytest.fixture(autouse=True, scope="session")
def _isolated_cache_dir(tmp_path_factory):
    """Give the session its own on-disk sweep cache."""
    os.environ["XDG_CACHE_HOME"] = str(tmp_path_factory.mktemp("cache"))


def clear_caches():
    """Clear the `functools` caches of all imported simulator modules."""
    for name, module in list(sys.modules.items()):
        if name.startswith("rehearsal.simulator."):
            for value in vars(module).values():
                if hasattr(value, "cache_clear"):
                    value.cache_clear()


@contextmanager
def disable_nccl_model():
    """Disable NCCL's latency model, so that times depend only on the links."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(topology, "_GENERATIONS", {})
        clear_caches()
        yield
    clear_caches()


@pytest.fixture(scope="module")
def without_nccl_model():
    with disable_nccl_model():
        yield
