"""Installation from every kind of source, alongside a user's own modules."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from tests.paths import ROOT

PACKAGE_NAMES = ("simulator", "models", "topologies", "calibration")
PROGRAM = """
import rehearsal
from pathlib import Path
assert Path(rehearsal.__file__).is_relative_to({site!r})
{imports}
assert {answers} == {names}
plan = rehearsal.Plan.load("alexnet-k20.toml")
assert rehearsal.simulate(plan).step_time_s > 0
"""
NOTEBOOK = """
import nbclient, nbformat
cell = nbformat.v4.new_code_cell(open("program.py").read())
nbclient.NotebookClient(nbformat.v4.new_notebook(cells=[cell])).execute()
"""


@pytest.fixture(scope="module")
def wheel_site(tmp_path_factory):
    """A site-packages directory with the wheel installed."""
    pytest.importorskip("hatchling", reason="hatchling, which builds wheels, is absent")
    dist, site = tmp_path_factory.mktemp("dist"), tmp_path_factory.mktemp("site")
    run_python(ROOT, "-m", "hatchling", "build", "-t", "wheel", "-d", str(dist))
    (wheel,) = dist.glob("*.whl")
    offline = ("--no-deps", "--no-index", "--target", str(site))
    run_python(ROOT, "-m", "pip", "install", *offline, str(wheel))
    return site


def run_python(folder, *argv, site=None, python=sys.executable):
    extra_env = {"PYTHONPATH": str(site)} if site else {}
    if python != sys.executable:
        extra_env["PYTHONPATH"] = ""  # an inherited one would shadow what was installed there
    completed = subprocess.run(
        [python, *argv],
        cwd=folder,
        env={**os.environ, **extra_env},
        capture_output=True,
        text=True,
        check=False,
    )
    assert completed.returncode == 0, completed.stdout + completed.stderr


def test_wheel_has_the_sources_of_the_mock_gpu(wheel_site):
    installed, checked_in = (
        {path.name for path in folder.glob("calibration/mock_gpu/*.[ch]")}
        for folder in (wheel_site / "rehearsal", ROOT)
    )
    assert installed == checked_in >= {"mock.h", "nccl.c"}


@pytest.mark.parametrize("layout", ["files", "folders", "packages"])
def test_wheel_does_not_conflict_with_user_modules_of_the_same_name(wheel_site, tmp_path, layout):
    for name in PACKAGE_NAMES:
        path = tmp_path / (f"{name}.py" if layout == "files" else f"{name}/mine.py")
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"answer = {name!r}")
        if layout == "packages":
            (path.parent / "__init__.py").touch()
    import_template = "import {0}" if layout == "files" else "from {0} import mine as {0}"
    program = PROGRAM.format(
        site=str(wheel_site),
        imports="\n".join(map(import_template.format, PACKAGE_NAMES)),
        answers=f"({', '.join(f'{name}.answer' for name in PACKAGE_NAMES)})",
        names=PACKAGE_NAMES,
    )
    (tmp_path / "program.py").write_text(program)
    (tmp_path / "test_program.py").write_text("def test():\n    import program")

    run_python(tmp_path, "-m", "rehearsal", "init", "alexnet-k20", site=wheel_site)
    run_python(tmp_path, "program.py", site=wheel_site)
    run_python(tmp_path, "-c", program, site=wheel_site)
    run_python(tmp_path, "-m", "pytest", "-p", "no:cacheprovider", site=wheel_site)
    run_python(tmp_path, "-c", NOTEBOOK, site=wheel_site)


def test_wheel_adds_only_the_package_rehearsal_and_its_command(wheel_site):
    (metadata,) = wheel_site.glob("rehearsal-*.dist-info")
    assert {path.name for path in wheel_site.iterdir()} == {"rehearsal", metadata.name, "bin"}
    assert [path.stem for path in (wheel_site / "bin").iterdir()] == ["simulate"]


def test_wheel_includes_the_data_files(wheel_site, tmp_path):
    """The wheel ships plans, score files, the catalogue and `py.typed`."""
    package = wheel_site / "rehearsal"
    for folder in ("plans", "calibration/published", "topologies/catalogue"):
        shipped = {path.name for path in (package / folder).rglob("*.toml")}
        assert shipped
        source_dir = ROOT / folder
        assert shipped == {path.name for path in source_dir.rglob("*.toml")}
    assert (package / "py.typed").exists()
    run_python(tmp_path, "-m", "rehearsal", "list", site=wheel_site)


def test_wheel_leaves_out_what_only_maintainers_use(wheel_site):
    package = wheel_site / "rehearsal"
    for pattern in (
        "tools",
        "calibration/components",
        "calibration/post_training",
        "notebooks/*.py",
    ):
        assert list(ROOT.glob(pattern))
        assert list(package.glob(pattern)) == []


def test_notebook_from_the_wheel_runs_outside_the_checkout(wheel_site, tmp_path):
    shipped, checked_in = (
        {path.name for path in folder.glob("notebooks/*.ipynb")}
        for folder in (wheel_site / "rehearsal", ROOT)
    )
    assert shipped == checked_in
    run_python(tmp_path, "-m", "rehearsal", "init", "early-cluster-claims", site=wheel_site)
    (notebook,) = tmp_path.iterdir()
    cells = json.loads(notebook.read_bytes())["cells"]
    program = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")
    check = f"import rehearsal; assert rehearsal.__file__.startswith({str(wheel_site)!r})"
    run_python(tmp_path, "-c", f"{check}\n{program}", site=wheel_site)


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """A clone of the working tree as on Windows, where symlinks become text files."""
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout")
    folder = tmp_path_factory.mktemp("checkout")
    file_list = git(ROOT, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    for name in filter(None, file_list.split("\0")):
        source, target = ROOT / name, folder / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_symlink():
            target.write_text(str(source.readlink()))
        elif source.exists():
            shutil.copy(source, target)
    git(folder, "init")
    git(folder, "add", ".")
    git(folder, "-c", "user.name=-", "-c", "user.email=a@b.example", "commit", "-m", ".")
    return folder


def git(folder, *argv):
    return subprocess.run(
        ["git", *argv], cwd=folder, capture_output=True, text=True, check=True
    ).stdout


def pip_arguments(source, checkout, folder):
    if source == "zip":
        git(checkout, "archive", "--prefix=x/", "-o", folder / "source.zip", "HEAD")
        return [folder / "source.zip"]
    if source == "sdist":
        run_python(ROOT, "-m", "hatchling", "build", "-t", "sdist", "-d", folder)
        return list(folder.glob("*.tar.gz"))
    return {
        "folder": [checkout],
        "editable": ["--editable", checkout],
        "git": [f"git+{checkout.as_uri()}"],
    }[source]


@pytest.mark.parametrize("source", ["folder", "editable", "git", "zip", "sdist"])
def test_install_without_symlinks_works_from_another_folder(source, checkout, tmp_path):
    environment = tmp_path / "venv"
    venv.create(environment, symlinks=os.name != "nt")
    paths = sysconfig.get_paths("venv", {"base": environment, "platbase": environment})
    # Dependencies come from this environment, but not its editable `rehearsal`.
    site_dirs = [path for path in sys.path if path.endswith("site-packages")]
    Path(paths["purelib"], "shared.pth").write_text("\n".join(site_dirs))
    python = Path(paths["scripts"], "python")
    offline = ("--no-deps", "--no-index", "--no-build-isolation", "--no-compile")
    arguments = pip_arguments(source, checkout, tmp_path)
    pip = ("-m", "pip", "install", "--ignore-installed")
    run_python(tmp_path, *pip, *offline, *arguments, python=python)

    install_root = checkout if source == "editable" else environment
    program = f"""
import importlib.util, pathlib, rehearsal
from rehearsal.simulator import api
assert pathlib.Path(api.__file__).is_relative_to({str(install_root)!r}), api.__file__
assert not any(map(importlib.util.find_spec, {PACKAGE_NAMES!r}))
assert rehearsal.simulate("alexnet-k20.toml").step_time_s > 0
"""
    run_python(tmp_path, "-m", "rehearsal", "init", "alexnet-k20", python=python)
    run_python(tmp_path, "-c", program, python=python)
    run_python(tmp_path, "alexnet-k20.toml", python=Path(paths["scripts"], "simulate"))


WITHOUT_POSIX = """
import os, signal, sys
import click, platformdirs, pydantic, simpy  # these choose their own imports by platform
for name in ("fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"):
    sys.modules[name] = None
for name in ("SIGHUP", "SIGKILL", "SIGPIPE", "SIGALRM", "SIGUSR1", "pthread_sigmask"):
    delattr(signal, name)
for name in ("getuid", "geteuid", "killpg", "setsid", "sched_getaffinity", "fchmod"):
    vars(os).pop(name, None)
from rehearsal.simulator.cli import main
main(sys.argv[1:])
"""


@pytest.mark.parametrize(
    "command",
    [
        "plans/gpt-175b-512gpu.toml",
        "plans/diloco-intellect-1.toml --json",
        "scale plans/scaling-alexnet.toml --over cluster.nodes=1,2",
        "score calibration/published/coates-2013.toml",
    ],
)
def test_cli_commands_run_without_posix_only_modules_and_signals(command):
    run_python(ROOT, "-c", WITHOUT_POSIX, *command.split())
