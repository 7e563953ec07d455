"""Private names of torch and transformers are in one package; failures name the tested range."""

import ast
from importlib import metadata

import pytest

from tests.paths import ROOT

pytest.importorskip("torch")

import rehearsal
from rehearsal.calibration.backend import private_api, runner
from rehearsal.calibration.backend.errors import ExecutionError, RankError, UnrunnableError
from rehearsal.calibration.backend.private_api import TESTED_RELEASES, parse_release, torch_api
from rehearsal.calibration.backend.validating import fake_ranks
from tests.calibration.backend.layout_plans import build_named_plan
from tests.installation.minimums import read_minimums

LIBRARIES = ("torch", "transformers", "accelerate")
OTHER_PRIVATE_NAMES = {
    *("_asdict", "_fields", "_replace", "_make"),  # of named tuples
    "_exit",  # of os
    "_op_sac_save_list",  # of the one release of torchtitan that `--library` accepts
}


def is_private(name):
    return name.startswith("_") and not name.endswith("__") and name not in OTHER_PRIVATE_NAMES


def iter_private_uses(tree):
    """Yield the private attributes of other objects, and the private imports from a library."""
    for node in ast.walk(tree):
        paths = []
        if isinstance(node, ast.Attribute) and is_private(node.attr):
            if ast.unparse(node.value) not in {"self", "cls", "super()"}:
                yield ast.unparse(node)
        elif isinstance(node, ast.ImportFrom):
            paths = [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Import):
            paths = [alias.name for alias in node.names]
        elif isinstance(node, ast.Call) and ast.unparse(node.func) == "import_module":
            paths = [ast.unparse(node.args[0]).strip("'")]
        for parts in (path.split(".") for path in paths):
            if parts[0] in LIBRARIES and any(map(is_private, parts)):
                yield ".".join(parts)


def test_no_module_outside_the_package_uses_a_private_name():
    paths = [*ROOT.glob("calibration/**/*.py"), *ROOT.glob("tools/**/*.py")]
    uses = {
        f"{path.name}: {use}"
        for path in paths
        if "private_api" not in path.parts
        for use in iter_private_uses(ast.parse(path.read_text()))
    }
    assert not uses


@pytest.mark.parametrize(
    "source",
    [
        "from torch.utils._pytree import tree_leaves",
        "from torch.optim import _muon",
        "import_module('torch._dynamo')",
        "tensor._local_tensor",
    ],
)
def test_scan_finds_a_private_name(source):
    assert len(list(iter_private_uses(ast.parse(source)))) == 1


def test_installed_torch_has_every_private_name():
    assert all(getattr(torch_api, name) is not None for name in torch_api.PRIVATE_NAMES)


def test_missing_private_name_is_an_import_error_that_names_it(monkeypatch):
    monkeypatch.setitem(torch_api.PRIVATE_NAMES, "gone", "torch.cuda:_gone")
    with pytest.raises(ImportError, match=r"lacks torch\.cuda\._gone"):
        _ = torch_api.gone


@pytest.mark.parametrize("package", TESTED_RELEASES)
def test_declared_and_pinned_releases_are_the_ends_of_the_tested_range(package):
    oldest, newest = TESTED_RELEASES[package]
    assert {release for name, release in read_minimums() if name == package} == {oldest}
    pins = (ROOT / "tests/installation/requirements-newest.txt").read_text()
    assert f"\n{package}=={newest}." in pins


@pytest.fixture
def untested_torch(monkeypatch):
    """Make the installed torch newer than the tested range; return the text that must appear."""
    monkeypatch.setitem(private_api.TESTED_RELEASES, "torch", ("1.0", "1.13"))
    return f"torch {metadata.version('torch')} is outside the tested range, 1.0 to 1.13"


def raise_on_call(error):
    def fail(*_, **__):
        raise error

    return fail


def test_failed_rank_names_the_tested_range(monkeypatch, untested_torch):
    monkeypatch.setattr(runner, "run", raise_on_call(RankError("rank 1: no such action", 1)))
    with pytest.raises(RankError, match="rank 1: no such action") as failure:
        rehearsal.run(build_named_plan("ddp"))
    assert untested_torch in str(failure.value)


def test_failed_dry_run_is_an_internal_error_only_on_a_tested_torch(monkeypatch, request):
    monkeypatch.setattr(fake_ranks, "run_fake_step", raise_on_call(AssertionError("no wait")))
    with pytest.raises(AssertionError):
        rehearsal.validate(build_named_plan("ddp"), dry_run=True)
    note = request.getfixturevalue("untested_torch")
    with pytest.raises(ExecutionError, match="AssertionError: no wait") as failure:
        rehearsal.validate(build_named_plan("ddp"), dry_run=True)
    assert note in str(failure.value)


def test_failed_capture_names_the_tested_range_of_transformers(monkeypatch):
    pytest.importorskip("transformers")
    monkeypatch.setitem(private_api.TESTED_RELEASES, "transformers", ("4.0", "4.57"))
    with pytest.raises(rehearsal.RehearsalError, match=r"transformers 5\S+ is outside .* to 4\.57"):
        rehearsal.capture(lambda batch_size: batch_size.missing_attribute)


def test_bad_option_does_not_mention_the_tested_range(untested_torch):
    with pytest.raises(UnrunnableError) as failure:
        rehearsal.run(build_named_plan("ddp"), backend="nccl")
    assert untested_torch not in str(failure.value)


def test_nightly_build_counts_as_its_release():
    assert parse_release("2.16.0.dev20261201+cu132") == (2, 16)
