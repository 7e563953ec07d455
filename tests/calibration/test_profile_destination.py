"""A calibration never loses what another one stored, and its report names its file."""

import shlex
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

import pytest

import rehearsal as rh
from rehearsal.calibration.profile_destination import SITE_FILE, ProfileDestination, claim_name
from rehearsal.simulator.process.atomic_write import FileLockedError, lock_file
from tests.calibration.from_training.calibration_helpers import exit_code
from tests.calibration.from_training.test_stored_runs import skip_diagnosis  # noqa: F401 - a fixture
from tests.simulator.process.test_output_files import NCCL_LOG, read_files

PLAN = """
model = { family = "mlp", widths = [256, 256, 10] }
batch = { global = 32, micro = 8 }
[cluster]
device = "a100"
gpus_per_node = 2
"""
OWN_PROFILE = 'format = 10\nbasis = "ours"\nbase = "a100"\n'


@pytest.fixture(autouse=True)
def offers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("north.toml", "south.toml"):
        Path(name).write_text(PLAN)
    Path("nccl.log").write_text(NCCL_LOG)


def run_cli(capsys, *arguments):
    capsys.readouterr()
    return exit_code(arguments), *capsys.readouterr()


@pytest.fixture
def calibrate(capsys):
    """Run the command, and return the name of the file that it wrote."""

    def run(arguments):
        code, report, log = run_cli(capsys, "calibrate", *shlex.split(arguments))
        assert code == 0, log
        name = log.splitlines()[-1].removeprefix("wrote ")
        assert not report or f"--set cluster.profile={name}\n" in report
        return name

    return run


def read(name):
    return tomllib.loads(Path(name).read_text())


def list_times(name):
    return [run["step_time_s"] for run in read(name)["calibration"]["runs"]]


def fit(time, **overrides):
    return rh.calibrate([("north.toml", time)], overrides=overrides)


def test_a_second_vendor_gets_a_file_of_its_own(calibrate):
    assert calibrate("--from-run north.toml 3ms") == "site.toml"
    assert calibrate("--from-run south.toml 2ms") == "site-south.toml"
    north = rh.simulate("north.toml", overrides={"profile": "site.toml"})
    assert north.step_time_s == pytest.approx(0.003, rel=0.01)
    assert list_times("site-south.toml") == [0.002]


def test_a_repeated_command_makes_no_further_file(calibrate):
    assert [calibrate("--from-run north.toml 3ms") for _ in range(2)] == ["site.toml"] * 2


def test_runs_and_logs_go_into_the_profile_that_the_plan_names(calibrate):
    Path("ours.toml").write_text(OWN_PROFILE)
    for source in (
        "run north.toml 3ms",
        "run north.toml 5ms --set global=64",
        "nccl-tests nccl.log",
    ):
        assert calibrate(f"--from-{source} --set profile=ours.toml") == "ours.toml"
    assert list_times("ours.toml") == [0.003, 0.005]
    assert read("ours.toml")["links"]


def test_a_second_log_extends_only_the_profile_that_it_names(calibrate):
    Path("pcie.log").write_text(NCCL_LOG.replace("5500.0  195.23  195.23", "95000.0  11.30  11.30"))
    assert calibrate("--from-nccl-tests nccl.log") == "links.toml"
    first = read("links.toml")
    arguments = "--from-nccl-tests pcie.log --set fabric=pcie-4-x16"
    assert calibrate(arguments) == "links-pcie.toml"
    assert calibrate(f"{arguments} --set profile=links.toml") == "links.toml"
    both = read("links.toml")
    assert both["links"].items() > first["links"].items()
    assert both["base"] == first["base"]


def test_runs_on_another_device_keep_their_file():
    fit(0.003).save()
    other = fit(0.002, device="h100", profile="site.toml")
    with pytest.raises(rh.PlanError, match="used as an input"):
        other.save("site.toml")
    assert other.save() == Path("site-north.toml")
    assert list_times("site.toml") == [0.003]


def test_a_read_only_profile_is_extended_in_a_new_file(monkeypatch):
    Path("shared.toml").write_text(OWN_PROFILE)
    destination = ProfileDestination(extended="shared.toml")
    # Root may write to any file.
    monkeypatch.setattr("os.access", lambda path, _: Path(path).name != "shared.toml")
    assert destination.save("new") == SITE_FILE
    assert Path("shared.toml").read_text() == OWN_PROFILE


def test_python_backs_up_the_file_that_it_replaces():
    Path("site.toml").write_text(OWN_PROFILE)
    calibration = fit(0.003)
    calibration.save("site.toml")
    assert Path("site.toml.1.bak").read_text() == OWN_PROFILE
    assert "cluster.profile=site.toml\n" in calibration.text()


@pytest.mark.parametrize(
    "arguments",
    [
        "--from-run north.toml 2ms --set profile=site.toml",
        "--from-run north.toml 2ms --set profile=site.toml --out ./site.toml",
        "--from-nccl-tests nccl.log --set profile=site.toml",
        "--refit site.toml",
    ],
)
def test_the_later_of_two_commands_at_once_fails_and_writes_nothing(arguments, capsys, monkeypatch):
    fit(0.003).save()
    rival = fit(0.005, profile="site.toml", micro=4)
    save = ProfileDestination.save

    def save_after_rival(*args):
        monkeypatch.setattr(ProfileDestination, "save", save)
        rival.save()
        return save(*args)

    monkeypatch.setattr(ProfileDestination, "save", save_after_rival)
    code, report, log = run_cli(capsys, "calibrate", *arguments.split())
    assert (code, report) == (2, "")
    assert "site.toml has changed since" in log
    assert list_times("site.toml") == [0.003, 0.005]


def save_at_once(destinations):
    """Return the text that each successful writer saved, by the path that it got."""
    barrier = Barrier(len(destinations))

    def save(index):
        barrier.wait()
        try:
            return destinations[index].save(str(index)), str(index)
        except rh.PlanError:
            return None

    with ThreadPoolExecutor(len(destinations)) as pool:
        return [saved for saved in pool.map(save, range(len(destinations))) if saved]


def test_one_of_many_writers_extends_a_profile():
    SITE_FILE.write_text("old")
    ((path, text),) = save_at_once([ProfileDestination(extended="site.toml") for _ in range(8)])
    assert (path, path.read_text()) == (SITE_FILE, text)


def test_each_of_many_new_profiles_is_kept(tmp_path):
    before = read_files(tmp_path)
    saved = save_at_once([ProfileDestination() for _ in range(8)])
    assert len(saved) == 8
    assert read_files(tmp_path) == before | {path.name: text for path, text in saved}


def test_a_calibration_can_be_saved_twice():
    SITE_FILE.write_text("old")
    destination = ProfileDestination(extended="site.toml")
    assert [destination.save("new") for _ in range(2)] == [SITE_FILE] * 2


def test_a_claimed_name_is_taken_before_its_file_exists():
    with claim_name(SITE_FILE) as first, claim_name(SITE_FILE) as second:
        assert (first, second) == (SITE_FILE, Path("site-2.toml"))


def test_a_lock_that_was_left_behind_is_named():
    Path(".site.toml.lock").touch()
    message = r"delete .*\.site\.toml\.lock"
    with pytest.raises(FileLockedError, match=message), lock_file(SITE_FILE, timeout=0.1):
        pytest.fail("it got the lock")
