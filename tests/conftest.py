"""Shared pytest setup: Hypothesis profile, marks, tiers, and cache and NCCL fixtures."""

import gc
import os
import sys
from contextlib import contextmanager
from importlib.util import find_spec

import pytest
from hypothesis import settings

from rehearsal.calibration.backend.processes import cpu_load
from rehearsal.simulator.timing.nccl import topology
from tests.tiers.assignment import INSTALL_TIME_BY_RELEASES, Tiers
from tests.tiers.costs import load_costs
from tests.tiers.files import EXTRAS_FILES, REAL_RUN_FILES, find_files
from tests.tiers.selection import COLLECTED_ITEMS, TIER_CHOICES, Selection

# Match the CLI's GC settings: plans create many objects but few cycles.
gc.set_threshold(200_000, 50, 50)

# Use the same examples in every run, however slow the machine.
settings.register_profile("rehearsal", derandomize=True, deadline=None)
settings.load_profile("rehearsal")

# A busy machine can make multi-process tests time out. Only a timeout is retried: any
# other failure may be a race, which a retry would hide.
TIMEOUT_PATTERNS = ["Timeout", "(?i)timed out", "no answer in", "the others waited"]
MULTI_PROCESS_FILES = REAL_RUN_FILES + find_files(
    "simulator/process/test_signals_and_atomic_writes.py",
    "simulator/process/test_progress.py",
    "simulator/prediction/sweeping/test_sweeping.py",
)


def pytest_addoption(parser):
    parser.addoption("--store-ledgers", action="store_true", help="store what real runs measure")
    parser.addoption("--store-costs", action="store_true", help="store each case's CPU time")
    parser.addoption(
        "--tier", action="append", default=[], choices=TIER_CHOICES, help="run only this tier"
    )
    parser.addoption(
        "--releases",
        default="pinned",
        choices=list(INSTALL_TIME_BY_RELEASES),
        help="run only the cases for these releases of the dependencies",
    )


def pytest_configure(config):
    if config.option.tier or config.option.releases != "pinned":
        selection = Selection(Tiers(load_costs()), config.option.tier, config.option.releases)
        config.pluginmanager.register(selection)
    if config.option.store_costs:
        from tests.tiers.measuring import Measurement  # noqa: PLC0415 - it needs psutil

        config.pluginmanager.register(Measurement())


@pytest.hookimpl(tryfirst=True)  # before anything is deselected
def pytest_collection_modifyitems(config, items):
    config.stash[COLLECTED_ITEMS] = list(items)
    for item in items:
        if item.path.name in EXTRAS_FILES:
            item.add_marker(pytest.mark.extras)
        if item.path.name in MULTI_PROCESS_FILES:
            item.add_marker(pytest.mark.flaky(reruns=1, only_rerun=TIMEOUT_PATTERNS))


def pytest_runtest_setup(item):
    if item.get_closest_marker("mock_gpu") and "REHEARSAL_MOCK_NAME" not in os.environ:
        pytest.skip("needs the mock GPU and a CUDA build of torch: make test-cuda")
    if item.get_closest_marker("gpu") and not _has_real_gpu():
        pytest.skip("needs an NVIDIA GPU: make test-gpu")


def _has_real_gpu():
    is_mock = "REHEARSAL_MOCK_NAME" in os.environ
    return not is_mock and pytest.importorskip("torch").cuda.is_available()


@pytest.fixture(autouse=True)
def _one_torch_thread(request):
    """Run torch on one thread in the tests of real runs, as their ranks do."""
    if request.path.name not in REAL_RUN_FILES or not find_spec("torch"):
        yield
        return
    import torch  # noqa: PLC0415 - torch is optional

    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(num_threads)


@pytest.fixture(autouse=True, scope="session")
def _isolated_cache_dir(tmp_path_factory):
    """Give the session its own on-disk sweep cache."""
    os.environ["XDG_CACHE_HOME"] = str(tmp_path_factory.mktemp("cache"))


@pytest.fixture(autouse=True, scope="session")
def _unknown_cpu_load(tmp_path_factory):
    """Hide the load, since other tests run beside every real run. `test_cpu_load.py` shows it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cpu_load, "_PROC", tmp_path_factory.mktemp("proc"))
        yield


def clear_caches():
    """Clear the `functools` caches of all imported simulator modules, and the network table."""
    for name, module in list(sys.modules.items()):
        if name.startswith("rehearsal.simulator."):
            for value in vars(module).values():
                if hasattr(value, "cache_clear") and not isinstance(value, type):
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
