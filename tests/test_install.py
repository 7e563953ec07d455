"""Installation from every kind of source, and next to a user's own modules."""

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
NAMES = ("simulator", "models", "topologies", "calibration")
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
def site(tmp_path_factory):
    """A folder in which a wheel is installed, as in site-packages."""
    pytest.importorskip("hatchling", reason="hatchling, which builds wheels, is absent")
    dist, site = tmp_path_factory.mktemp("dist"), tmp_path_factory.mktemp("site")
    run(ROOT, "-m", "hatchling", "build", "-t", "wheel", "-d", str(dist))
    (wheel,) = dist.glob("*.whl")
    offline = ("--no-deps", "--no-index", "--target", str(site))
    run(ROOT, "-m", "pip", "install", *offline, str(wheel))
    return site


def run(folder, *words, site=None, python=sys.executable):
    path = {"PYTHONPATH": str(site)} if site else {}
    done = subprocess.run(
        [python, *words],
        cwd=folder,
        env={**os.environ, **path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("layout", ["files", "folders", "packages"])
def test_a_wheel_and_modules_of_a_user_do_not_disturb_each_other(site, tmp_path, layout):
    for name in NAMES:
        path = tmp_path / (f"{name}.py" if layout == "files" else f"{name}/mine.py")
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"answer = {name!r}")
        if layout == "packages":
            (path.parent / "__init__.py").touch()
    form = "import {0}" if layout == "files" else "from {0} import mine as {0}"
    program = PROGRAM.format(
        site=str(site),
        imports="\n".join(map(form.format, NAMES)),
        answers=f"({', '.join(f'{name}.answer' for name in NAMES)})",
        names=NAMES,
    )
    (tmp_path / "program.py").write_text(program)
    (tmp_path / "test_program.py").write_text("def test():\n    import program")

    run(tmp_path, "-m", "rehearsal", "init", "alexnet-k20", site=site)
    run(tmp_path, "program.py", site=site)
    run(tmp_path, "-c", program, site=site)
    run(tmp_path, "-m", "pytest", "-p", "no:cacheprovider", site=site)
    run(tmp_path, "-c", NOTEBOOK, site=site)


def test_a_wheel_has_what_commands_read(site, tmp_path):
    """Plans, score files, the catalogue, and the mark that types are annotated."""
    package = site / "rehearsal"
    for folder in ("plans", "calibration/published", "topologies/catalogue"):
        shipped = {path.name for path in (package / folder).rglob("*.toml")}
        assert shipped
        here = ROOT / folder
        assert shipped == {path.name for path in here.rglob("*.toml")}
    assert (package / "py.typed").exists()
    run(tmp_path, "-m", "rehearsal", "list", site=site)


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """This working tree, cloned as git does on Windows: links become text files."""
    if not (ROOT / ".git").exists():
        pytest.skip("not a git checkout")
    folder = tmp_path_factory.mktemp("checkout")
    listed = git(ROOT, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    for name in filter(None, listed.split("\0")):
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


def git(folder, *words):
    return subprocess.run(
        ["git", *words], cwd=folder, capture_output=True, text=True, check=True
    ).stdout


def pip_arguments(source, checkout, folder):
    if source == "zip":
        git(checkout, "archive", "--prefix=x/", "-o", folder / "source.zip", "HEAD")
        return [folder / "source.zip"]
    if source == "sdist":
        run(ROOT, "-m", "hatchling", "build", "-t", "sdist", "-d", folder)
        return list(folder.glob("*.tar.gz"))
    return {
        "folder": [checkout],
        "editable": ["--editable", checkout],
        "git": [f"git+{checkout.as_uri()}"],
    }[source]


@pytest.mark.slow
@pytest.mark.parametrize("source", ["folder", "editable", "git", "zip", "sdist"])
def test_an_install_without_links_predicts_from_another_folder(source, checkout, tmp_path):
    environment = tmp_path / "venv"
    venv.create(environment, symlinks=os.name != "nt")
    paths = sysconfig.get_paths("venv", {"base": environment, "platbase": environment})
    # Dependencies come from this environment, but not its editable `rehearsal`.
    shared = [path for path in sys.path if path.endswith("site-packages")]
    Path(paths["purelib"], "shared.pth").write_text("\n".join(shared))
    python = Path(paths["scripts"], "python")
    offline = ("--no-deps", "--no-index", "--no-build-isolation", "--no-compile")
    arguments = pip_arguments(source, checkout, tmp_path)
    pip = ("-m", "pip", "install", "--ignore-installed")
    run(tmp_path, *pip, *offline, *arguments, python=python)

    home = checkout if source == "editable" else environment
    program = f"""
import pathlib, rehearsal, simulator
import calibration.scoring
from rehearsal.simulator import api
assert pathlib.Path(api.__file__).is_relative_to({str(home)!r}), api.__file__
assert simulator.simulate is rehearsal.simulate
assert rehearsal.simulate("alexnet-k20.toml").step_time_s > 0
"""
    run(tmp_path, "-m", "rehearsal", "init", "alexnet-k20", python=python)
    run(tmp_path, "-c", program, python=python)
    run(tmp_path, "alexnet-k20.toml", python=Path(paths["scripts"], "simulate"))


WITHOUT_POSIX = """
import os, signal, sys
import click, pydantic, simpy  # these choose their own imports by platform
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
def test_predictions_need_no_posix_module_or_signal(command):
    run(ROOT, "-c", WITHOUT_POSIX, *command.split())
