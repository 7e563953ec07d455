"""A pytest mark that skips tests where network emulation is unavailable."""

import pytest

from rehearsal.calibration.backend.emulated_network.capabilities import probe_support

SKIP_REASON = probe_support().unavailable_reason or (
    "" if probe_support().has_fair_queueing else "its kernel has no htb or u32"
)
needs_emulation = pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON or "it can")
