"""A machine that cannot emulate a network reports the missing feature."""

import pytest

from rehearsal.calibration.backend.emulated_network import capabilities
from rehearsal.calibration.backend.emulated_network.capabilities import EmulationSupport
from rehearsal.calibration.backend.emulated_network.errors import EmulationUnavailable
from rehearsal.simulator.errors import RehearsalError


@pytest.fixture(autouse=True)
def _probe_linux_again(monkeypatch):
    monkeypatch.setattr(capabilities.platform, "system", lambda: "Linux")
    capabilities.probe_support.cache_clear()
    yield
    capabilities.probe_support.cache_clear()


def test_another_system_is_told_that_emulation_needs_linux(monkeypatch):
    monkeypatch.setattr(capabilities.platform, "system", lambda: "Darwin")
    with pytest.raises(EmulationUnavailable, match="need Linux"):
        capabilities.require_support("fair")


@pytest.mark.parametrize(("name", "package"), capabilities.PACKAGE_BY_COMMAND.items())
def test_missing_command_error_names_its_package(monkeypatch, name, package):
    which = capabilities.shutil.which
    monkeypatch.setattr(
        capabilities.shutil,
        "which",
        lambda requested, path: None if requested == name else which("true", path=path),
    )
    with pytest.raises(EmulationUnavailable, match=f"'{name}' not found; install {package}"):
        capabilities.require_support("fair")


# The probe's output before it fails, and the expected reason.
@pytest.mark.parametrize(
    ("passed", "expected_reason"),
    [
        ("", "user and network namespaces"),
        ("", "kernel.apparmor_restrict_unprivileged_userns=0"),
        ("namespaces", "module veth"),
        ("namespaces veth", "module sch_tbf"),
        ("namespaces veth tbf", "/proc/sys"),
    ],
)
def test_unavailable_reason_names_the_first_missing_kernel_feature(
    monkeypatch, tmp_path, passed, expected_reason
):
    fake = tmp_path / "unshare"
    fake.write_text(f"#!/bin/sh\necho {passed}\necho not here >&2\n")
    fake.chmod(0o755)
    monkeypatch.setattr(capabilities, "find_command", lambda _: str(fake))
    support = capabilities.probe_support()
    assert expected_reason in support.unavailable_reason
    assert "not here" in support.unavailable_reason


def test_fair_queueing_requires_htb_support(monkeypatch):
    monkeypatch.setattr(capabilities, "probe_support", lambda: EmulationSupport(""))
    monkeypatch.setattr(capabilities.probe_support, "cache_clear", lambda: None, raising=False)
    capabilities.require_support("first-come")
    with pytest.raises(EmulationUnavailable, match="first-come"):
        capabilities.require_support("fair")


def test_latency_requires_tap_devices(monkeypatch):
    monkeypatch.setattr(capabilities, "probe_support", lambda: EmulationSupport(""))
    monkeypatch.setattr(capabilities.probe_support, "cache_clear", lambda: None, raising=False)
    with pytest.raises(EmulationUnavailable, match="/dev/net/tun"):
        capabilities.require_support("first-come", with_delay=True)


def test_emulation_unavailable_error_has_exit_code_5():
    error = EmulationUnavailable("its kernel has no links")
    assert isinstance(error, RehearsalError)
    assert error.exit_code == 5
    prefix = "network emulation is not available on this machine"
    assert str(error) == f"{prefix}: its kernel has no links"
