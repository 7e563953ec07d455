"""Skip these tests without torch, and run them on one thread."""

import os
import sys

import pytest

from rehearsal.calibration.backend.errors import has_torch
from tests.ledgers.stored_ledgers import StoredLedger

# Without torch, Python would import this directory, as `tests` is on the path.
if not has_torch():
    sys.modules["torch"] = None


def pytest_runtest_setup(item):
    if item.get_closest_marker("mock_gpu") and "REHEARSAL_MOCK_NAME" not in os.environ:
        pytest.skip("needs the mock GPU and a CUDA build of torch: make test-cuda")


@pytest.fixture(autouse=True)
def _one_thread():
    import torch  # noqa: PLC0415 - torch is optional

    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(num_threads)


@pytest.fixture
def stored_ledger(request):
    return StoredLedger(request)


@pytest.fixture(scope="module")
def worlds():
    """A pool of local rank processes, shared by the tests of one module."""
    from small_plans import WorldPool  # noqa: PLC0415 - it imports torch, which is optional

    pool = WorldPool()
    yield pool
    pool.close()
