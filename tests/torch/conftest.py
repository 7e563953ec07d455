"""Skip these tests without torch, and run them on one thread."""

import sys

import pytest

from rehearsal.calibration.torch_engine.errors import has_torch
from tests.ledgers.stored_ledgers import StoredLedger

# Without torch, Python would import this directory, as `tests` is on the path.
if not has_torch():
    sys.modules["torch"] = None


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
