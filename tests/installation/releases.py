"""What tests need to know about the installed releases; the requirement files pin the others."""

from importlib import metadata

import pytest

from rehearsal.calibration.backend.private_api import parse_release
from rehearsal.simulator.interop.exporting.requirements import RECENT_TRANSFORMERS


def has_recent_transformers():
    versions = (each.version for each in metadata.distributions(name="transformers"))
    return parse_release(next(versions, "")) >= parse_release(RECENT_TRANSFORMERS)


needs_transformers_tp = pytest.mark.skipif(
    not has_recent_transformers(), reason=f"TP needs transformers {RECENT_TRANSFORMERS}"
)
