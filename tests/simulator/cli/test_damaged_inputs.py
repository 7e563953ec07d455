"""Every reader names the cause of a damaged file, and a silent Hub is given up."""

import json
import shutil
from pathlib import Path
from threading import Event

import huggingface_hub
import pytest

from rehearsal import Plan, PlanError, compare_trace, import_plan, simulate
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.calibration.score_files.parser import read_score_file
from rehearsal.models.huggingface import hub
from rehearsal.simulator.cli.commands import run_command
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.paths import TESTS_DIR

PLAN = {
    "model": {"name": "gpt2"},
    "batch": {"global": 8, "micro": 1},
    "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 4},
}
CAPTURE = next((TESTS_DIR / "oracles/captures").glob("*.json"))


def make_plan(**changes):
    return Plan.from_mapping(PLAN, changes)


def as_key(key, **others):
    return lambda path: simulate(make_plan(**{key: str(path)}, **others))


def measure(path):
    return read_measurement(path, resolve_plan(make_plan()))


load_model = as_key("model.file", **{"model.name": None})
load_graph = as_key(
    "cluster.network.file",
    **{"cluster.network.topology": "file", "cluster.network.link": "ethernet-10"},
)
MEGATRON_LINE = " iteration {}/ 9 | elapsed time per iteration (ms): {} |\n"
READERS = {
    "job.sh": (
        import_plan,
        "true\nN=${1:-@}\npython pretrain_gpt.py --num-layers $N\n",
    ),
    "job.yml": (import_plan, "base_model: gpt2\nsequence_len: @\n"),
    "ds.json": (import_plan, '{\n"train_batch_size": @}'),
    "titan.toml": (import_plan, "[training]\nseq_len = @\n"),
    "device.toml": (as_key("cluster.device"), 'name = "x"\nnum_units = @\n'),
    "profile.toml": (as_key("cluster.profile"), 'base = "h100"\nformat = @\n'),
    "graph.json": (load_graph, '{"nodes": [],\n"edges": [@]}'),
    "scores.toml": (read_score_file, "[plan]\nfit_every = @\n"),
    "megatron.log": (measure, MEGATRON_LINE.format(1, 5) + MEGATRON_LINE.format(2, "@")),
    "titan.log": (measure, "step: 1 loss: 1 tps: 5\nstep: 2 loss: 1 tps: @\n"),
    "state.json": (
        measure,
        '{"log_history": [\n{"step": 3, "train_runtime": @, "train_steps_per_second": 1}]}',
    ),
}


@pytest.mark.parametrize("digits", [400, 5000])
@pytest.mark.parametrize("name", READERS)
def test_long_number_is_reported_with_its_line(tmp_path, name, digits):
    read, text = READERS[name]
    (tmp_path / name).write_text(text.replace("@", "9" * digits))
    with pytest.raises(PlanError, match=r"(line 2|:2:\d+:).* digits") as error:
        read(tmp_path / name)
    assert "9" * 50 not in str(error.value)


@pytest.mark.parametrize(
    ("read", "text"),
    [
        (load_model, '{"model_type": "llama",\n"hidden_size": @}'),
        (load_model, '{"format": "rehearsal-capture",\n"version": @}'),
        (lambda path: compare_trace(make_plan(), path), '{"traceEvents": [\n{"ts": @}]}'),
    ],
)
def test_number_that_the_json_parser_refuses_is_located(tmp_path, read, text):
    (tmp_path / "a.json").write_text(text.replace("@", "9" * 5000))
    with pytest.raises(PlanError, match="line 2 has a number of 5,000 digits"):
        read(tmp_path / "a.json")


def test_long_digits_that_are_not_read_do_no_harm(tmp_path):
    steps = "".join(MEGATRON_LINE.format(step, 250.0) for step in (1, 2, 3))
    (tmp_path / "a.log").write_text(f"sample: {'7' * 900}\n{steps}")
    assert measure(tmp_path / "a.log").step_time == 0.25
    config = f"# {'1' * 70}\nbase_model: gpt2\nsequence_len: 64\nlearning_rate: 0.{'3' * 70}\n"
    (tmp_path / "a.yml").write_text(config)
    assert import_plan(tmp_path / "a.yml").plan.model.sequence_length == 64


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_trainer_state_needs_finite_times_but_no_finite_loss(tmp_path, value):
    path = tmp_path / "trainer_state.json"
    history = [{"step": k, "loss": value, "train_runtime": 2.0 * k} for k in (1, 2, 3)]
    path.write_text(json.dumps({"log_history": history}))
    assert measure(path).step_time == 2.0
    for key in ("step", "train_runtime", "eval_runtime"):
        path.write_text(json.dumps({"log_history": [*history, history[2] | {key: value}]}))
        with pytest.raises(PlanError, match=rf"log_history\[3\].{key} is {json.dumps(value)}"):
            measure(path)


def write_capture(folder, **changes):
    path = Path(shutil.copyfile(CAPTURE, folder / "capture.json"))
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
    return path


@pytest.mark.parametrize("precisions", [{}, [], None])
def test_capture_without_a_trace_is_damaged(tmp_path, precisions):
    with pytest.raises(PlanError, match="precisions holds no trace"):
        load_model(write_capture(tmp_path, precisions=precisions))


def test_text_of_a_capture_cannot_control_the_terminal(tmp_path):
    result = load_model(write_capture(tmp_path, name="a\x1b[2Jb", notes=["c\x9b31m\rd"]))
    text = text_report(result) + " ".join(result.notes)
    assert "a?[2Jb" in text
    assert "c?31m d" in text


def test_hub_that_never_answers_is_given_up_and_not_asked_again(monkeypatch):
    release, requests = Event(), []

    def hang(repository, _):
        requests.append(repository)
        release.wait()

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", hang)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(hub, "TIMEOUT", 0.05)
    monkeypatch.setattr(hub, "monotonic", lambda: 1.0)
    monkeypatch.setattr(hub, "download_file", hub._Downloader().download)
    for _ in range(2):
        with pytest.raises(PlanError, match=r"no answer within 0.05 s.*model.file"):
            make_plan(**{"model.name": "nobody/silent-model"})
    release.set()
    assert len(requests) <= 1


def test_text_of_other_files_cannot_control_the_terminal(tmp_path, capsys):
    (tmp_path / "scores.toml").write_text(
        'meta = { title = "a\\u001b]0;b\\u0007" }\nrow = [{ measured = { step_time_s = 1 } }]\n'
        '[plan]\nmodel.name = "gpt2"\nbatch = { global = 1, micro = 1 }\ncluster.gpu = "h100"\n'
    )
    run_command(["score", str(tmp_path / "scores.toml")])
    assert capsys.readouterr().out.startswith("a?]0;b?")
