"""A profile that names its format is held to it; others may say what nobody reads."""

import re
import tomllib
from pathlib import Path

import pytest

from rehearsal import Plan
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.notes import profile_notes
from rehearsal.topologies.profile_file import (
    PROFILES,
    UnknownProfileError,
    ignored_keys,
    load_profile,
)

ROOT = Path(__file__).parents[2]
MEASURED = ROOT / "plans" / "profiles" / "cpu-profile-2026-11-21.toml"
WRONG = {
    "constants.kernel_tme": ("[constants]", '[constants]\nkernel_tme = "1 us"'),
    "links.loopback.hops": ("[links.loopback]", '[links.loopback]\nhops = "1 us"'),
    "device.colour": ("[device]", '[device]\ncolour = "green"'),
    "remark": ("is_complete = true", 'is_complete = true\nremark = "mine"'),
}


@pytest.fixture(scope="module")
def text():
    """The measured profile with few points."""
    return re.sub(
        r"(?s)(= \[\n  \[[^\n]*\n)(?:  \[[^\n]*\n)+", r"\1", MEASURED.read_text()
    )


def plan_on(path):
    return Plan.load(ROOT / "plans/gpt-small-2cpu.toml", [f"cluster.device={path}"])


@pytest.mark.parametrize("key", WRONG)
def test_unknown_keys(tmp_path, text, key):
    old, later = tmp_path / "old.toml", tmp_path / "later.toml"
    old.write_text(text.replace(*WRONG[key]))
    later.write_text(f"format = 1\n{old.read_text()}")
    assert profile_notes(plan_on(old)) == [f"old.toml has unknown keys, ignored: {key}"]
    with pytest.raises(PlanError, match=f"later.toml is no profile: .*'{key}'"):
        plan_on(later)


def test_a_later_format_is_refused(tmp_path, text):
    path = tmp_path / "machine.toml"
    path.write_text(f"format = 2\n{text}")
    with pytest.raises(UnknownProfileError, match="format is 2; this version reads 1"):
        load_profile(str(path))


def test_profiles_have_known_keys_only():
    paths = [*PROFILES.glob("*.toml"), *(ROOT / "plans/profiles").glob("*.toml")]
    assert MEASURED.exists()
    for path in (*paths, MEASURED):
        assert ignored_keys(str(path)) == [], path
        assert tomllib.loads(path.read_text()).get("format", 1) == 1
