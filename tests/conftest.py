"""Shared pytest setup: Hypothesis profile, marks, and cache and NCCL fixtures."""

import gc
import os
import sys
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest
from hypothesis import settings

from rehearsal.simulator.pricing.nccl import topology
from tests import sample_sizes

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

# Everything in these folders and files is marked slow, and `make test` does not even
# import them. They run first and in this order, so that no worker is left alone with a long file.
SLOW_PATHS = (
    "notebooks",
    "calibration/test_published_accuracy.py",
    "torch",
    "test_install.py",
    "test_jupyterlab.py",
    "test_benchmarks.py",
    "simulator/test_fresh_kernel.py",
    "exporting/test_exported_transformers_script.py",
    "exporting/test_exported_accelerate_training.py",
    "capture",
    "calibration/emulation",
    "calibration/test_emulated_study.py",
    "calibration/test_rl_accuracy.py",
    "models/test_against_peft.py",
    "runs/test_published_system_claims.py",
    "simulator/test_plan_fuzz.py",
)
# Importing one of these takes seconds in each worker.
SLOW_IMPORTS = {"torch", "transformers", "diffusers", "ray", "faiss"}


@cache
def find_position(path, names):
    """Return the index of the first folder or file that contains a path, or None."""
    parents = ((Path(__file__).parent / name).resolve() for name in names)
    path = path.resolve()
    return next((i for i, parent in enumerate(parents) if path.is_relative_to(parent)), None)


def is_everyday_suite(config):
    return config.option.markexpr == "not slow" and config.args == ["tests"]


def pytest_addoption(parser):
    parser.addoption("--store-ledgers", action="store_true", help="store what real runs measure")
    parser.addoption("--reduced", action="store_true", help="use CI's smaller samples")


def pytest_configure(config):
    sample_sizes.is_reduced = config.option.reduced
    if is_everyday_suite(config):
        # `make test` installs only the extra `quick-test`, and a skip would hide a missing package.
        pytest.importorskip = lambda name, *_, **__: import_module(name)


def pytest_ignore_collect(collection_path, config):
    is_slow = find_position(collection_path, SLOW_PATHS) is not None
    return (is_slow and is_everyday_suite(config)) or None  # False would overrule other plugins


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items):
    positions = {}
    for item in items:
        if (position := find_position(item.path, SLOW_PATHS)) is not None:
            positions[item] = position
            item.add_marker(pytest.mark.slow)
        if find_position(item.path, MULTI_PROCESS_PATHS) is not None:
            item.add_marker(pytest.mark.flaky(reruns=1, only_rerun=TIMEOUT_PATTERNS))
    items.sort(key=lambda item: positions.get(item, len(SLOW_PATHS)))


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Mark the cases of a test that its `ci_cases` leaves out as exhaustive."""
    made = yield
    cases = made if isinstance(made, list) else []
    if cases and (mark := cases[0].get_closest_marker("ci_cases")):
        unknown_ids = set(mark.args) - {case.callspec.id for case in cases}
        assert mark.args, "CI runs every test function"
        assert not unknown_ids, f"{cases[0].originalname} has no cases {unknown_ids}"
        for case in cases:
            if case.callspec.id not in mark.args:
                case.add_marker(pytest.mark.exhaustive)
    return made


def pytest_collection_finish():
    gc.freeze()  # or each full collection would walk all modules and tests


@pytest.fixture(autouse=True, scope="module")
def _no_slow_imports(request):
    """Fail the everyday suite from the first file on that loads torch or the like."""
    yield
    if is_everyday_suite(request.config):
        assert not SLOW_IMPORTS & sys.modules.keys(), "mark the importing test or file slow"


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
