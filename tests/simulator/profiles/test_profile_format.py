"""Calibration profile files are validated strictly if versioned, and leniently if not."""

import re
import tomllib

import pytest

from rehearsal import Plan
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.plan_notes import profile_notes
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.profiles.profile_file import (
    PROFILES_DIR,
    UnknownProfileError,
    find_unknown_profile_keys,
    load_profile,
)
from tests.findings import describe
from tests.paths import ROOT

MEASURED_PROFILE = ROOT / "benchmarks" / "results" / "cpu-profile-2026-11-21.toml"
UNKNOWN_KEY_EDITS = {
    "constants.kernel_tme": ("[constants]", '[constants]\nkernel_tme = "1 us"'),
    "links.loopback.hops": ("[links.loopback]", '[links.loopback]\nhops = "1 us"'),
    "device.colour": ("[device]", '[device]\ncolour = "green"'),
    "remark": ("is_complete = true", 'is_complete = true\nremark = "mine"'),
}


@pytest.fixture(scope="module")
def profile_text():
    """Return the text of a measured calibration profile with most kernel timings removed."""
    return re.sub(r"(?s)(= \[\n  \[[^\n]*\n)(?:  \[[^\n]*\n)+", r"\1", MEASURED_PROFILE.read_text())


def load_plan_with_device(path):
    return Plan.load(ROOT / "plans/gpt-small-2cpu.toml", [f"cluster.device={path}"])


@pytest.mark.parametrize("key", UNKNOWN_KEY_EDITS)
def test_unknown_key_is_ignored_in_unversioned_profile_but_error_in_versioned(
    tmp_path, profile_text, key
):
    unversioned, versioned = tmp_path / "old.toml", tmp_path / "later.toml"
    unversioned.write_text(profile_text.replace(*UNKNOWN_KEY_EDITS[key]))
    versioned.write_text(f"format = 1\n{unversioned.read_text()}")
    assert describe(profile_notes(freeze_plan(load_plan_with_device(unversioned)))) == [
        f"old.toml has unknown keys, ignored: {key}"
    ]
    with pytest.raises(PlanError, match=rf"later.toml:\d+:1: {key}: unknown key"):
        load_plan_with_device(versioned)


def test_newer_format_version_is_rejected(tmp_path, profile_text):
    path = tmp_path / "machine.toml"
    path.write_text(f"format = 12\n{profile_text}")
    with pytest.raises(UnknownProfileError, match="12; this release reads versions 1 to 11"):
        load_profile(str(path))


def test_bundled_calibration_profiles_have_no_unknown_keys():
    paths = [*PROFILES_DIR.glob("*.toml"), *(ROOT / "plans/profiles").glob("*.toml")]
    paths.append(MEASURED_PROFILE)
    for path in (*paths, MEASURED_PROFILE):
        assert find_unknown_profile_keys(str(path)) == [], path
        assert tomllib.loads(path.read_text()).get("format", 1) == 1


@pytest.mark.parametrize(
    ("valid_text", "invalid_text", "message"),
    [
        ("is_complete = true", 'format = "1"', "format: expected an integer.* without quotes"),
        ("num_units = 1", 'num_units = "1"', "device.num_units: .* 1 without quotes"),
        ("is_complete = true", 'blocking = "false"', "blocking: expected true or false"),
        ("is_complete = true", 'algorithms = "ring"', "algorithms: expected an array"),
        ('host_step = "0 s"', 'host_step = "5"', "constants.host_step: .*'5 us'"),
        ('host_step = "0 s"', "host_step = 5", "constants.host_step: .*'5 us'"),
    ],
)
def test_invalid_profile_value_is_reported_with_key_and_line(
    tmp_path, profile_text, valid_text, invalid_text, message
):
    line = profile_text.splitlines().index(valid_text) + 1
    path = tmp_path / "machine.toml"
    path.write_text(profile_text.replace(valid_text, invalid_text))
    for key in ("device", "profile"):
        with pytest.raises(PlanError, match=f"machine.toml:{line}:1: {message}"):
            Plan.load(ROOT / "plans/gpt-175b-512gpu.toml", [f"cluster.{key}={path}"])


def test_missing_profile_constant_is_named_in_the_error(tmp_path, profile_text):
    path = tmp_path / "machine.toml"
    path.write_text(profile_text.replace('host_step = "0 s"', ""))
    with pytest.raises(PlanError, match=r"constants\.host_step: is missing; add it"):
        load_plan_with_device(path)


def test_quoted_and_unquoted_dimensionless_numbers_parse_alike(tmp_path):
    for number in ("0.5", '"0.5"'):
        path = tmp_path / "mine.toml"
        error = f"[error]\nfamilies = []\nlow = 0\nhigh = {number}"
        path.write_text(f'base = "h100"\nbasis = ""\nconstants.in_step = {number}\n{error}')
        profile = load_profile(str(path))
        assert (profile.in_step, profile.error.high) == (0.5, 0.5)
