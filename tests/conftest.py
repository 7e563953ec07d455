"""How properties are tested, and links without a library's own latencies."""

import gc
import os
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import settings

from rehearsal.simulator.pricing.nccl import places

# As the program has it: plans make many objects, and hardly a cycle.
gc.set_threshold(200_000, 50, 50)

# The same examples every time, however slow the machine.
settings.register_profile("rehearsal", derandomize=True, deadline=None)
settings.load_profile("rehearsal")

# A busy machine can make multi-process tests time out. Only a timeout is retried: any
# other failure may be a race, which a retry would hide.
TIMEOUTS = ["Timeout", "(?i)timed out", "no answer in", "the others waited"]
OF_PROCESSES = (
    "torch",
    "calibration/emulation",
    "simulator/test_endings.py",
    "simulator/test_progress.py",
    "simulator/test_sweeping.py",
)


# Everything in these folders and files belongs to `make test-slow`.
SLOW = (
    "torch",
    "calibration/emulation",
    "runs/test_systems.py",
    "simulator/network/test_fair_rates.py",
    "simulator/network/test_fluid_network.py",
    "simulator/test_plan_fuzz.py",
    "test_install.py",
    "../notebooks",
)


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items):
    again = [Path(__file__).parent / path for path in OF_PROCESSES]
    slow = [(Path(__file__).parent / path).resolve() for path in SLOW]
    for item in items:
        if any(map(item.path.resolve().is_relative_to, slow)):
            item.add_marker(pytest.mark.slow)
        if any(map(item.path.is_relative_to, again)):
            item.add_marker(pytest.mark.flaky(reruns=1, only_rerun=TIMEOUTS))


@pytest.fixture(autouse=True, scope="session")
def _own_cache(tmp_path_factory):
    """Sweeps find nothing that others left, and leave nothing behind."""
    os.environ["XDG_CACHE_HOME"] = str(tmp_path_factory.mktemp("cache"))


def forget():
    """Empty all that the simulator keeps between predictions."""
    for name, module in list(sys.modules.items()):
        if name.startswith("rehearsal.simulator."):
            for value in vars(module).values():
                if hasattr(value, "cache_clear"):
                    value.cache_clear()


@contextmanager
def only_links():
    """Let times follow from links alone: no device has NCCL, which has constants."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(places, "_GENERATIONS", {})
        forget()
        yield
    forget()


@pytest.fixture(scope="module")
def links_alone():
    with only_links():
        yield
