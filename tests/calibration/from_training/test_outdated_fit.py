"""A fit of another release predicts its runs, after a refit in memory if need be, or else warns.

`earlier_fits/NAME-RELEASE.toml` is what that release fitted to one run of `NAME.toml`.
"""

import json
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import rehearsal as rh
from rehearsal.calibration.from_training import entry_point
from rehearsal.simulator.planning.current_profile import load_current_profile
from rehearsal.simulator.prediction import outdated_fit
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.free_communication import predict_isolated_step
from rehearsal.simulator.profiles.profile_file import load_profile
from tests.calibration.from_training.calibration_helpers import (
    ONE_NODE_PLAN,
    exit_code,
    with_profile,
)
from tests.calibration.from_training.test_rl_calibration import PLAN as RL_PLAN
from tests.calibration.from_training.test_stored_runs import CONFIG, PLAN_TEXT

FITS = Path(__file__).with_name("earlier_fits")
NOTICE = "out of date: it now gives"
KEEP = ["tp", "pp", "cp", "zero", "recompute"]


@pytest.fixture(autouse=True)
def _no_next_run(monkeypatch):
    monkeypatch.setattr(entry_point, "suggest_next_run", lambda *_: None)


def load_fit(name, folder):
    """Return the plan with a copy of its profile, that copy, and the time of its run."""
    path = Path(shutil.copy(FITS / f"{name}.toml", folder / "site.toml"))
    stored = tomllib.loads(path.read_text())["calibration"]
    (run,) = stored.get("runs") or stored["rl_runs"]
    plan = rh.Plan.load(FITS / f"{name.partition('-')[0]}.toml")
    return with_profile(plan, path), path, run["step_time_s"]


@pytest.fixture
def outdated(tmp_path):
    """A fit under an earlier default, in a format that does not say if the plan stated it."""
    return load_fit("pipeline-0.7", tmp_path)


@pytest.fixture
def cables(tmp_path):
    """A fit on a ring of four nodes, which still predicts its run."""
    return load_fit("cables-0.5", tmp_path)


def edit(path, pattern, replacement):
    text, count = re.subn(pattern, replacement, path.read_text())
    assert count
    path.write_text(text)


def list_warnings(plan):
    return [note for note in rh.simulate(plan).notes if "out of date" in note]


def is_refitted(path):
    return load_current_profile(str(path)).calibration != load_profile(str(path)).calibration


def count_notices(text):
    return " ".join(text.split()).count(NOTICE)


@pytest.mark.parametrize("name", sorted(path.stem for path in FITS.glob("*-*.toml")))
def test_an_earlier_fit_matches_or_warns_and_matches_after_a_refit(name, tmp_path):
    plan, path, measured = load_fit(name, tmp_path)
    result = rh.simulate(plan)
    assert len(list_warnings(plan)) == (abs(result.step_time_s / measured - 1) > 0.05)
    assert result.interval_s[0] < measured < result.interval_s[1]
    rh.calibrate(refit=path).save(path)
    assert rh.simulate(plan).step_time_s == pytest.approx(measured, rel=0.02)
    assert not list_warnings(plan)


def test_a_fit_that_misses_its_run_is_refitted_in_memory(tmp_path):
    """It was fitted on a ring when the default all-reduce sent both ways, unlike NCCL's."""
    plan, path, measured = load_fit("two_way_ring-0.9", tmp_path)
    before = path.read_bytes()
    (point,) = rh.scale(plan, {"nodes": [8]}).points
    times = [rh.simulate(plan).step_time_s, point.measures.step_time_s]
    assert times == pytest.approx([measured] * 2, rel=0.02)
    assert is_refitted(path)
    assert not list_warnings(plan)
    assert (path.read_bytes(), [*tmp_path.iterdir()]) == (before, [path])


def test_the_report_gives_the_miss_and_the_command(outdated, monkeypatch):
    plan, path, measured = outdated
    monkeypatch.chdir(path.parent)
    result = rh.simulate(plan)
    (warning,) = list_warnings(plan)
    assert f"({result.step_time_s / measured - 1:+.0%})" in warning
    assert warning.endswith("`simulate calibrate --refit site.toml`")
    assert count_notices(result.text()) == 1
    assert "profile site (out of date), fitted to 1 measured run" in result.text()


@pytest.mark.parametrize(
    "ask",
    [
        lambda plan: rh.scale(plan, {"micro": [1, 2]}),
        lambda plan: rh.search(plan, keep=KEEP),
        lambda plan: rh.search(plan, keep=KEEP, over={"gpus_per_node": [1, 2]}),
        lambda plan: rh.compare(plan, overrides={"micro": 1}),
    ],
    ids=["scale", "search", "hardware search", "compare"],
)
def test_every_answer_warns_once_after_one_check(outdated, ask):
    outdated_fit._check_file.cache_clear()
    result = ask(outdated[0])
    content = result.to_json() | {"machines": None}  # each is a whole search with its own answer
    texts = result.text(), result.text(explain=True), result._repr_html_()
    assert [*map(count_notices, (*texts, json.dumps(content)))] == [1] * 4
    assert outdated_fit._check_file.cache_info().misses == 1


def test_the_intervals_of_a_sweep_cover_the_miss(outdated):
    plan, _, measured = outdated
    (point,) = rh.scale(plan, {"micro": [1]}).points
    assert point.measures.interval_s == pytest.approx(rh.simulate(plan).interval_s, rel=0.01)
    assert point.measures.interval_s[1] > measured


def test_a_fit_of_this_release_is_checked_only_for_the_plan_of_its_run(tmp_path):
    path = tmp_path / "site.toml"
    rh.calibrate([(ONE_NODE_PLAN, rh.simulate(ONE_NODE_PLAN).step_time_s)]).save(path)
    edit(path, "(step|fitted)_time_s = .*", r"\1_time_s = 1000.0")
    plan = with_profile(ONE_NODE_PLAN, path)
    assert list_warnings(plan)
    assert not list_warnings(plan.replace(sequence_length=1024))


@pytest.mark.parametrize(
    ("fitted", "measured", "is_off"), [(1, 2, 0), (1.1, 2, 1), (1.04, 1.08, 1)]
)
def test_a_run_that_was_not_followed_may_keep_its_fitted_time(cables, fitted, measured, is_off):
    plan, path, _ = cables
    time = rh.simulate(plan).step_time_s
    edit(path, "fitted_time_s = .*", f"fitted_time_s = {fitted * time}")
    edit(path, "step_time_s = .*", f"step_time_s = {measured * time}")
    assert is_refitted(path) == is_off


@pytest.mark.parametrize("kind", ["model file", "rl", "rl with a setting", "one rank"])
def test_each_kind_of_run_is_predicted_as_it_was_fitted(kind, tmp_path):
    path, plan = tmp_path / "site.toml", RL_PLAN if kind.startswith("rl") else ONE_NODE_PLAN
    if kind == "model file":
        (tmp_path / "config.json").write_text(json.dumps(CONFIG))
        (tmp_path / "plan.toml").write_text(PLAN_TEXT)
        plan = rh.Plan.load(tmp_path / "plan.toml")
    rh.calibrate([(plan, 1.1 * rh.simulate(plan).step_time_s)]).save(path)
    (tmp_path / "config.json").unlink(missing_ok=True)
    assert tomllib.loads(path.read_text())["calibration"]["release"] == outdated_fit.get_release()
    if kind == "one rank":
        resolved = resolve_plan(with_profile(plan, path))
        time = predict_isolated_step(resolved, resolved.profile)
        edit(path, "(step|fitted)_time_s = .*", rf"\1_time_s = {time}")
        edit(path, "origin = ", "is_one_rank = true\norigin = ")
    if kind == "rl with a setting":
        setting = '[[calibration.settings]]\nkey = "rollout.cuda_graph"\nvalue = false\n'
        path.write_text(path.read_text() + setting)
        time = rh.simulate(with_profile(plan, path)).step_time_s
        edit(path, "(step|fitted)_time_s = .*", rf"\1_time_s = {time}")
    other_plan = with_profile(ONE_NODE_PLAN, path)
    edit(path, "release = .*", 'release = "0.1"')
    assert not list_warnings(other_plan)
    assert not is_refitted(path)
    time = 1.2 * float(re.search("step_time_s = (.*)", path.read_text())[1])
    edit(path, "(step|fitted)_time_s = .*", rf"\1_time_s = {time}")
    assert not list_warnings(rh.Plan.load(FITS / "cables.toml", {"profile": str(path)}))
    assert is_refitted(path)


@pytest.mark.parametrize(
    ("replacement", "reason"),
    [
        (r'name = \\"gone\\"', "is not a valid plan"),
        (r'file = \\"/gone/config.json\\"', "which is missing or has changed"),
    ],
)
def test_a_run_that_cannot_be_predicted_is_named_and_kept(cables, capsys, replacement, reason):
    plan, path, _ = cables
    edit(path, r'name = \\"gpt2\\"', replacement)
    (warning,) = list_warnings(plan)
    assert reason in warning
    before = path.read_bytes()
    assert (exit_code(["calibrate", "--refit", path]), path.read_bytes()) == (2, before)
    assert reason in " ".join(capsys.readouterr().err.split())


def test_the_command_refits_in_place_and_keeps_the_rest(tmp_path, capsys):
    plan, path, measured = load_fit("ring-0.5", tmp_path)
    links = '[links.ethernet-10]  # mine\nefficiency = 0.8\nstart = "9 us"\nhop = "2 us"\n'
    links += 'transfer = "1 us"\n\n'
    edit(path, r"\[parameters\]", f"{links}[parameters]")
    before, expected = path.read_text(), rh.calibrate(refit=path)
    assert exit_code(["calibrate", "--refit", path, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["parameters"] == expected.parameters
    assert path.read_text() == expected.profile != before
    assert links.strip() in expected.profile
    assert path.with_name("site.toml.1.bak").read_text() == before
    assert rh.simulate(plan).step_time_s == pytest.approx(measured, rel=0.02)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("missing.toml", "cannot be read"),
        ("h100", "holds no runs"),
        ("site.toml --set nodes=2", "takes only"),
    ],
)
def test_a_refit_of_something_else_is_refused(capsys, arguments, message):
    assert exit_code(["calibrate", "--refit", *arguments.split()]) == 2
    assert message in capsys.readouterr().err


def test_a_fit_that_still_matches_does_not_import_the_calibration():
    program = (
        "import sys, rehearsal; plan, profile = sys.argv[1:];"
        "print(rehearsal.simulate(plan, overrides={'profile': profile}).notes);"
        "assert 'rehearsal.calibration' not in sys.modules"
    )
    command = [sys.executable, "-c", program, FITS / "cables.toml", FITS / "cables-0.5.toml"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "[]\n"
