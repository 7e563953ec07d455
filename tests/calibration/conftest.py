"""Fixtures for the tests that start real ranks."""

import pytest

from tests.ledgers.stored_ledgers import StoredLedger


@pytest.fixture
def stored_ledger(request):
    return StoredLedger(request)


@pytest.fixture(scope="module")
def worlds():
    """A pool of local rank processes, shared by the tests of one module."""
    from tests.calibration.backend.small_plans import WorldPool  # noqa: PLC0415 - it imports torch

    pool = WorldPool()
    yield pool
    pool.close()
