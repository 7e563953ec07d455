"""A profile returns its runs, whichever release fitted it, and is left alone on disk.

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
from rehearsal.calibration.from_training import profile_fit
from rehearsal.simulator.planning.current_profile import load_current_profile
from rehearsal.simulator.prediction import outdated_fit
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.free_communication import predict_isolated_step
from rehearsal.simulator.prediction.sweeping.cache import user_cache_dir
from rehearsal.simulator.profiles.profile_file import load_profile
from tests.calibration.from_training.calibration_helpers import (
    ONE_NODE_PLAN,
    exit_code,
    with_profile,
)
from tests.calibration.from_training.test_rl_calibration import PLAN as RL_PLAN
from tests.calibration.from_training.test_stored_runs import (
    CONFIG,
    PLAN_TEXT,
    skip_diagnosis,  # noqa: F401 - a fixture
)

FITS = Path(__file__).with_name("earlier_fits")
NOTICE = "cannot be predicted"
KEEP = ["tp", "pp", "cp", "zero", "recompute"]


@pytest.fixture
def refits(tmp_path_factory, monkeypatch):
    """The refits in memory that a test makes, starting with empty caches."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
    outdated_fit._load_refit.cache_clear()
    paths = []
    refit = profile_fit.refit_profile
    monkeypatch.setattr(
        profile_fit, "refit_profile", lambda path: paths.append(path) or refit(path)
    )
    return paths


def load_fit(name, folder):
    """Return the plan with a copy of its profile, that copy, and the time of its run."""
    path = Path(shutil.copy(FITS / f"{name}.toml", folder / "site.toml"))
    stored = tomllib.loads(path.read_text())["calibration"]
    (run,) = stored.get("runs") or stored["rl_runs"]
    plan = rh.Plan.load(FITS / f"{name.partition('-')[0]}.toml")
    return with_profile(plan, path), path, run["step_time_s"]


@pytest.fixture
def cables(tmp_path):
    """A fit on a ring of four nodes."""
    return load_fit("cables-0.5", tmp_path)


def edit(path, pattern, replacement):
    text, count = re.subn(pattern, replacement, path.read_text())
    assert count
    path.write_text(text)


def count_notices(text):
    return " ".join(text.split()).count(NOTICE)


def assert_returns(plan, measured):
    assert rh.simulate(plan).step_time_s == pytest.approx(measured, rel=0.03)


@pytest.mark.parametrize("name", sorted(path.stem for path in FITS.glob("*-*.toml")))
def test_an_earlier_fit_returns_its_run_and_is_left_alone(name, tmp_path):
    plan, path, measured = load_fit(name, tmp_path)
    before = path.read_bytes()
    result = rh.simulate(plan)
    assert result.step_time_s == pytest.approx(measured, rel=0.03)
    assert result.interval_s[0] < measured < result.interval_s[1]
    assert "--refit" not in result.text()
    assert (path.read_bytes(), [*tmp_path.iterdir()]) == (before, [path])


@pytest.mark.parametrize("name", ["pipeline-0.7", "verl-0.5", "servers-0.3"])
def test_a_stored_refit_is_the_one_in_memory(name, tmp_path, refits):
    plan, path, _ = load_fit(name, tmp_path)
    in_memory = load_current_profile(str(path))
    time = rh.simulate(plan).step_time_s
    rh.calibrate(refit=path).save(path)
    refits.clear()
    assert rh.simulate(plan).step_time_s == pytest.approx(time, rel=1e-3)
    assert load_current_profile(str(path)).parameters == pytest.approx(in_memory.parameters)
    assert not refits


QUESTIONS = {
    "scale": lambda plan: rh.scale(plan, {"micro": [1, 2]}),
    "search": lambda plan: rh.search(plan, keep=KEEP),
    "hardware search": lambda plan: rh.search(plan, keep=KEEP, over={"gpus_per_node": [1, 2]}),
    "compare": lambda plan: rh.compare(plan, overrides={"micro": 1}),
}


@pytest.mark.parametrize("question", QUESTIONS)
def test_every_answer_refits_once_and_names_a_lost_run_once(question, tmp_path, refits):
    path = Path(shutil.copy(FITS / "pipeline-0.7.toml", tmp_path / "site.toml"))
    text = path.read_text()
    lost_run = text[text.index("[[calibration.runs]]") :].replace("[batch]", "[batches]")
    path.write_text(f"{text}\n{lost_run}")
    result = QUESTIONS[question](with_profile(rh.Plan.load(FITS / "pipeline.toml"), path))
    messages = [finding["message"] for finding in result.to_json()["findings"]]
    texts = result.text(), result.text(explain=True), result._repr_html_()
    assert [*map(count_notices, (*texts, json.dumps(messages)))] == [1] * 4
    assert len(refits) == 1


def test_a_sweep_returns_the_run(tmp_path):
    """It was fitted on a ring when the default all-reduce sent both ways, unlike NCCL's."""
    plan, _, measured = load_fit("two_way_ring-0.9", tmp_path)
    (point,) = rh.scale(plan, {"nodes": [8]}).points
    assert point.measures.step_time_s == pytest.approx(measured, rel=0.03)


def test_a_collective_refits_at_most_once(refits, cables):
    cluster = {"device": "a100", "nodes": 2, "profile": str(cables[1])}
    plan = {"collective": {"pattern": "all-reduce", "size": "1 GiB"}, "cluster": cluster}
    rh.scale(plan, {"nodes": [2, 4, 8]})
    assert len(refits) == 1


def test_a_later_process_takes_the_refit_from_the_cache(refits, cables):
    plan, path, _ = cables
    program = (
        "import sys, rehearsal; plan, profile = sys.argv[1:];"
        "print(rehearsal.simulate(plan, overrides={'profile': profile}).step_time_s);"
        "assert 'rehearsal.calibration' not in sys.modules"
    )
    command = [sys.executable, "-c", program, FITS / "cables.toml", path]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert float(output) == rh.simulate(plan).step_time_s
    assert len(refits) == 1


@pytest.mark.parametrize(("options", "num_refits"), [([], 1), (["--fresh"], 2)])
def test_fresh_ignores_a_cached_refit(refits, cables, options, num_refits):
    outdated_fit._load_refit.cache_clear()
    arguments = [FITS / "cables.toml", "--set", f"profile={cables[1]}", "--over", "nodes=4"]
    assert exit_code(["scale", *arguments, *options]) == 0
    assert len(refits) == num_refits


@pytest.mark.parametrize("entry", ["7", '["[[", ""]', '["basis = 1", ""]'])
def test_a_damaged_cache_is_replaced(refits, cables, entry):
    plan, _, measured = cables
    (file,) = user_cache_dir().glob("*/*.jsonl")
    file.write_text(f'["refitted profile", {entry}]')
    outdated_fit._load_refit.cache_clear()
    assert_returns(plan, measured)
    assert len(refits) == 2


@pytest.fixture
def current(tmp_path):
    """A profile of this release with one run of `ONE_NODE_PLAN`, and the time of that run."""
    path = tmp_path / "site.toml"
    measured = 1.1 * rh.simulate(ONE_NODE_PLAN).step_time_s
    rh.calibrate([(ONE_NODE_PLAN, measured)]).save(path)
    return path, measured


def test_a_current_fit_stays_if_only_words_and_memory_change(current, refits):
    path, measured = current
    edit(path, "basis = .*", 'basis = "ours"  # a comment\nconstants.allocator_share = 0.2')
    assert_returns(with_profile(ONE_NODE_PLAN, path), measured)
    assert not refits


def test_an_edited_run_is_returned(current):
    path, measured = current
    edit(path, "step_time_s = .*", f"step_time_s = {2 * measured}")
    assert_returns(with_profile(ONE_NODE_PLAN, path), 2 * measured)


@pytest.mark.parametrize("place", ["the same file", "a file that extends it"])
def test_a_value_that_is_stated_after_the_fit_is_held_and_the_run_returned(current, place):
    path, measured = current
    stated = '[parameters]\n"site.gemm" = 1.3\n'
    if place == "the same file":
        path.write_text(path.read_text() + stated)
    else:
        base, path = path, path.with_name("ours.toml")
        path.write_text(f'format = 10\nbasis = "ours"\nbase = {json.dumps(str(base))}\n{stated}')
    assert load_current_profile(str(path)).parameters["site.gemm"] == 1.3
    assert_returns(with_profile(ONE_NODE_PLAN, path), measured)


def test_an_edited_base_is_noticed(tmp_path):
    base, path = tmp_path / "base.toml", tmp_path / "site.toml"
    base.write_text('format = 10\nbasis = "ours"\nbase = "h100"\n[parameters]\n"site.gemm" = 1.1\n')
    path.write_text(f'format = 10\nbasis = "ours"\nbase = {json.dumps(str(base))}\n')
    plan = with_profile(ONE_NODE_PLAN, path)
    measured = rh.simulate(plan).step_time_s
    rh.calibrate([(plan, measured)]).save(path)
    edit(base, r"1\.1", "1.6")
    assert_returns(plan, measured)


@pytest.mark.parametrize("kind", ["model file", "rl", "rl with a setting", "one rank"])
def test_each_kind_of_run_is_refitted(kind, tmp_path):
    path, plan = tmp_path / "site.toml", RL_PLAN if kind.startswith("rl") else ONE_NODE_PLAN
    if kind == "model file":
        (tmp_path / "config.json").write_text(json.dumps(CONFIG))
        (tmp_path / "plan.toml").write_text(PLAN_TEXT)
        plan = rh.Plan.load(tmp_path / "plan.toml")
    measured = 1.1 * rh.simulate(plan).step_time_s
    rh.calibrate([(plan, measured)]).save(path)
    (tmp_path / "config.json").unlink(missing_ok=True)
    assert load_profile(str(path)).calibration.release == outdated_fit.get_release()
    edit(path, "release = .*", 'release = "0.1"')
    if kind == "rl with a setting":
        setting = '[[calibration.settings]]\nkey = "rollout.cuda_graph"\nvalue = false\n'
        path.write_text(path.read_text() + setting)
        assert not with_profile(plan, path).rollout.cuda_graph
    if kind == "one rank":
        edit(path, "origin = ", "is_one_rank = true\norigin = ")
        resolved = resolve_plan(with_profile(plan, path))
        (run,) = resolved.profile.calibration.runs
        time = predict_isolated_step(resolved, resolved.profile)
        assert time == pytest.approx(run.fitted_time_s, rel=1e-3)
    else:
        assert_returns(with_profile(plan, path), measured)
    assert load_current_profile(str(path)).calibration.release == outdated_fit.get_release()


@pytest.mark.parametrize(
    ("replacement", "reason"),
    [
        (r'name = \\"gone\\"', "is not a valid plan"),
        (r"[[", "is not a valid plan"),
        (r'file = \\"/gone/config.json\\"', "which is missing or has changed"),
    ],
)
def test_an_only_run_that_cannot_be_predicted_is_named_and_kept(
    cables, capsys, replacement, reason
):
    plan, path, _ = cables
    edit(path, r'name = \\"gpt2\\"', replacement)
    (warning,) = (note for note in rh.simulate(plan).notes if NOTICE in note)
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


def count_edit_warnings(answer):
    return " ".join(answer.text().split()).count("even if you edited them")


@pytest.mark.parametrize("release", ["this", "an earlier one"])
def test_an_edit_of_a_fitted_value_is_not_replaced_in_silence(release, request):
    if release == "this":
        path, _ = request.getfixturevalue("current")
        plan = with_profile(ONE_NODE_PLAN, path)
    else:
        plan, path, _ = request.getfixturevalue("cables")
    edit(path, r'"site.compute" = 1\..*', '"site.compute" = 3.0')
    calibration = rh.calibrate(refit=path)
    assert [*map(count_edit_warnings, (rh.simulate(plan), calibration))] == [1, 1]
    calibration.save()
    assert not count_edit_warnings(rh.simulate(plan))


def test_a_stated_value_is_no_edit_of_the_fit(current):
    path, _ = current
    path.write_text(path.read_text() + '[parameters]\n"site.gemm" = 1.3\n')
    assert not count_edit_warnings(rh.simulate(with_profile(ONE_NODE_PLAN, path)))
