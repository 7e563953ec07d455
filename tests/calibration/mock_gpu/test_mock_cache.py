"""The mock GPU is built in a folder that the loader can read from, whatever the user's cache."""

import os
import sys
from pathlib import Path

import pytest

from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.mock_gpu import build

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the mock GPU needs Linux")


@pytest.fixture(autouse=True)
def _use_own_folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(build, "_FALLBACK_ROOT", tmp_path)
    Path("file").touch()  # not even root can write below it


@pytest.mark.parametrize("name", ["with space", "with:colon", "$LIB", "file"])
def test_unusable_cache_is_replaced_by_a_private_folder(tmp_path, monkeypatch, name):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / name))

    folder = build._select_cache()

    assert folder == tmp_path / f"rehearsal-{os.getuid()}"
    assert folder.stat().st_mode & 0o077 == 0


def test_cache_is_where_its_variable_says(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    assert build._select_cache() == tmp_path / "cache" / "rehearsal" / "mock-gpu"


def test_error_names_the_folder_and_its_variable(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    monkeypatch.setattr(build, "_FALLBACK_ROOT", tmp_path / "file")

    with pytest.raises(UnrunnableError, match="file/rehearsal/mock-gpu: set XDG_CACHE_HOME"):
        build._select_cache()
