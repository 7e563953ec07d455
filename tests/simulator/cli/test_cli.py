"""The command line: subcommands, exit codes, stdout and stderr."""

import json
import re
import subprocess
import sys
from types import ModuleType

import pytest

from rehearsal import Plan, catalog
from rehearsal.simulator import cli
from rehearsal.simulator.cli.commands import cli as group
from rehearsal.simulator.errors import MissingOptional
from rehearsal.units import format_count
from tests.paths import ROOT

GPT = str(ROOT / "plans" / "gpt-175b-512gpu.toml")
MLP = str(ROOT / "plans" / "mlp-1gpu-small.toml")


def run_subprocess(*arguments: str, **options) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "rehearsal", *arguments], text=True, check=False, cwd=ROOT, **options
    )


# -- arguments -------------------------------------------------------------------------


def test_help_shows_the_plan_file_usage_and_the_subcommands(simulate):
    code, out, _ = simulate("--help")
    assert code == 0
    assert "simulate PLAN.toml [OPTIONS]" in out
    for subcommand in ("predict", "check", "schema", "scale", "score", "list"):
        assert subcommand in out


def test_version_option_prints_the_package_version(simulate):
    assert simulate("--version") == (0, "simulate 0.10.0\n", "")


@pytest.mark.parametrize(
    ("word", "message"),
    [
        ("swep", "'swep' is neither a plan file nor a command; did you mean 'scale'?"),
        ("chek", "'chek' is neither a plan file nor a command; did you mean 'check'?"),
        ("qqq", "'qqq' is neither a plan file nor a command"),
    ],
)
def test_unknown_command_suggests_the_closest_one(simulate, word, message):
    code, out, err = simulate(word)
    assert (code, out) == (2, "")
    assert message in err


def test_unknown_option_suggests_the_closest_one(simulate):
    code, out, err = simulate(GPT, "--jsn")
    assert (code, out) == (2, "")
    assert "--json" in err


def test_replicas_option_runs_monte_carlo_trials(simulate):
    code, out, _ = simulate(GPT, "--replicas", "2", "--set", "cluster.jitter=0.1")
    assert code == 0
    assert "2 Monte Carlo trials, median step time " in out


def test_invalid_choice_lists_the_allowed_values(simulate):
    code, _, err = simulate(GPT, "--engine", "evnt")
    assert code == 2
    assert "'analytical', 'event'" in err


# -- invalid plans ---------------------------------------------------------------------


@pytest.mark.parametrize("subcommand", [(), ("predict",), ("check",), ("scale",)])
def test_plan_errors_go_to_stderr_with_exit_code_2_and_no_traceback(simulate, subcommand):
    over = ("--over", "cluster.nodes=1,2") if subcommand == ("scale",) else ()
    code, out, err = simulate(*subcommand, GPT, "--set", "batch.micro=0", *over)
    assert (code, out) == (2, "")
    assert err.splitlines() == [
        "--set batch.micro=0: must be at least 1, got 0",
        f"1 problem in {GPT}",
    ]


def test_options_before_the_plan_path_are_accepted(simulate):
    code, _, err = simulate("--json", GPT, "--set", "batch.micro=0")
    assert code == 2
    assert "1 problem in" in err


def test_malformed_plan_exits_with_code_2_in_a_subprocess():
    path = ROOT / "tests" / "malformed" / "negative.toml"
    completed = run_subprocess(str(path), capture_output=True)
    assert (completed.returncode, completed.stdout) == (2, "")
    assert "Traceback" not in completed.stderr
    assert completed.stderr.startswith(f"{path}:")


def test_check_command_reports_a_result_for_each_valid_invalid_or_missing_file(simulate):
    invalid_plan = str(ROOT / "tests" / "malformed" / "negative.toml")
    code, out, err = simulate("check", GPT, invalid_plan, "no-such-plan.toml")
    assert code == 2
    assert out == f"{GPT}: no errors; gpt3-175b on 512 x a100-sxm4-80gb\n"
    assert f"2 problems in {invalid_plan}" in err
    assert "1 problem in no-such-plan.toml" in err


def test_check_names_every_gpu_type(simulate):
    _, out, _ = simulate("check", str(ROOT / "plans" / "llama2-13b-mixed-gpus.toml"))

    assert out.endswith("on 16 x h100-sxm5-80gb + 16 x a100-sxm4-40gb\n")


def test_check_accepts_all_bundled_plans(simulate):
    plans = sorted(str(path) for path in (ROOT / "plans").glob("*.toml"))
    code, out, err = simulate("check", *plans)
    assert (code, err) == (0, "")
    assert len(out.splitlines()) == len(plans)


@pytest.mark.parametrize(
    ("over", "message"),
    [
        ("parallelism.tensr=1,2", "unknown key 'parallelism.tensr'; did you mean"),
        ("batch.micro", "has no values; write --over batch.micro=V1,V2"),
        ("batch.micro=1,,2", "has no values"),
    ],
)
def test_invalid_over_option_exits_with_code_2_and_names_the_problem(simulate, over, message):
    code, _, err = simulate("scale", GPT, "--over", over)
    assert code == 2
    assert f"--over {over}: {message}" in err


# -- subcommands that predict nothing --------------------------------------------------


def test_schema_command_prints_a_draft_2020_12_json_schema(simulate):
    code, out, _ = simulate("schema")
    assert code == 0
    assert json.loads(out)["$schema"].endswith("2020-12/schema")


@pytest.mark.parametrize("kind", ["models", "devices", "links", "topologies"])
def test_list_command_prints_the_same_entries_as_text_and_json(simulate, kind):
    code, out, _ = simulate("list", kind)
    assert code == 0
    assert out.startswith("name")
    listed = json.loads(simulate("list", kind, "--json")[1])
    assert listed["kind"] == kind
    first_lines = [line for line in out.splitlines()[1:] if not line.startswith(" ")]
    assert [line.split()[0] for line in first_lines] == [row["name"] for row in listed[kind]]


def test_list_without_an_argument_shows_each_category_with_its_entry_count_and_all_fit_the_terminal(
    simulate,
):
    code, out, _ = simulate("list")
    assert code == 0
    listed = json.loads(simulate("list", "--json")[1])["kinds"]
    assert len(out.splitlines()) == len(listed) + 1
    for kind in listed:
        table = catalog(kind["name"])
        assert kind["entries"] == len(table)
        text = table.text()
        assert max(map(len, text.splitlines())) <= 100, kind
        assert "\n\n" not in text, kind  # one table, not blocks of columns
        assert not re.search(r"\de\+\d", text), kind


@pytest.mark.parametrize(
    ("count", "text"),
    [(999_885_952, "1 B"), (999_499, "999 K"), (999_500, "1 M"), (1.5e15, "1,500 T")],
)
def test_parameter_count_rounds_into_the_next_suffix(count, text):
    assert format_count(count) == text


def test_help_groups_every_command_by_task_with_its_whole_summary(simulate):
    out = simulate("--help")[1]
    groups = re.findall(r"^(\w+) Commands:\n  (\w+)", out, re.MULTILINE)
    assert groups[:2] == [("Planning", "init"), ("Prediction", "predict")]
    for name, command in group.commands.items():
        assert f"{name} {command.help.splitlines()[0]}" in " ".join(out.split())


def test_list_schemes_shows_their_implementation_status(simulate):
    _, out, _ = simulate("list", "schemes")
    assert "all-reduce" in out.splitlines()[1]
    assert out.splitlines()[1].endswith("built")
    rows = [line.split(maxsplit=1) for line in out.splitlines()]
    assert ["fsdp", "built, as parallelism.zero = 3"] in rows


# -- exit codes ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        (ZeroDivisionError("of ours"), 1, "internal error: ZeroDivisionError: of ours"),
        (KeyboardInterrupt(), 130, "interrupted"),
        (MissingOptional("torch", "pip install x"), 5, "install it with: pip install x"),
    ],
)
def test_each_error_type_gives_its_exit_code_and_message_without_a_traceback(
    simulate, monkeypatch, error, code, message
):
    def fail(*_):
        raise error

    monkeypatch.setattr(Plan, "from_text", fail)
    exit_code, out, err = simulate(GPT)
    assert (exit_code, out) == (code, "")
    assert message in err
    assert "Traceback" not in err


class _InterruptingModule(ModuleType):
    """A module whose import is interrupted by Ctrl-C."""

    def __getattr__(self, name):
        raise KeyboardInterrupt


def test_interrupt_during_startup_prints_no_traceback(capsys, monkeypatch):
    name = "rehearsal.simulator.cli.program"
    monkeypatch.setitem(sys.modules, name, _InterruptingModule(name))
    with pytest.raises(SystemExit) as exit_info:
        cli.main(["--help"])
    assert (exit_info.value.code, capsys.readouterr().err) == (130, "interrupted\n")


def test_calibrate_rejects_a_missing_output_directory_before_measuring(simulate):
    code, out, err = simulate("calibrate", "--out", "no-such-folder/machine.toml")
    assert (code, out) == (2, "")
    assert "directory no-such-folder does not exist" in err


def test_debug_shows_the_traceback(simulate, monkeypatch):
    def fail(*_):
        raise ZeroDivisionError

    monkeypatch.setattr(Plan, "from_text", fail)
    code, _, err = simulate(GPT, "--debug")
    assert code == 1
    assert "Traceback" in err


def test_internal_error_message_includes_the_command_and_version(simulate, monkeypatch):
    def fail(*_):
        raise ZeroDivisionError

    monkeypatch.setattr(Plan, "from_text", fail)
    _, _, err = simulate(GPT, "--seed", "3")
    assert f"simulate {GPT} --seed 3 (0.10.0)" in err


def test_closed_stdout_pipe_exits_with_code_0_and_no_error_message():
    command = f"{sys.executable} -m rehearsal schema | head -c 10"
    completed = subprocess.run(
        ["bash", "-o", "pipefail", "-c", command],
        capture_output=True,
        text=True,
        check=False,
        cwd=ROOT,
    )
    assert (completed.returncode, completed.stderr) == (0, "")


# -- predictions -----------------------------------------------------------------------


def test_predicting_a_plan_prints_the_report_to_stdout_and_nothing_to_stderr(simulate):
    code, out, err = simulate(GPT)
    assert (code, err) == (0, "")
    assert "gpt3-175b on 512 GPUs" in out


@pytest.mark.parametrize("engine", ["event", "analytical"])
def test_json_output_has_the_documented_fields(simulate, engine):
    code, out, _ = simulate(GPT, "--json", "--engine", engine)
    assert code == 0
    result = json.loads(out)
    for key in (
        *("status", "engine", "step_time_s", "samples_per_s", "tokens_per_s", "mfu"),
        *("world_size", "memory_peak_bytes", "memory", "breakdown", "ledger"),
        "provenance",
    ):
        assert key in result
    assert result["world_size"] == 512


def test_failed_expectation_exits_with_code_4(simulate):
    code, out, err = simulate(MLP, "--set", "expect.step_time=< 1 ns")
    assert code == 4
    assert out
    assert "expect.step_time: expected < 1.00 ns, predicted" in err


def test_out_of_memory_is_exit_code_3_with_a_report(simulate):
    code, out, err = simulate(MLP, "--set", "model.widths=[100000, 100000, 100000]")
    assert code == 3
    assert out
    assert "out of memory" in err


def test_explain_and_sources_options_append_text_to_the_report(simulate):
    base_report = simulate(MLP)[1]
    code, out, _ = simulate(MLP, "--explain", "--sources")
    assert code == 0
    assert out.startswith(base_report.partition("  --explain adds")[0])
    assert len(out) > len(base_report)


def test_trace_and_plot_are_written_and_logged_to_stderr(simulate, tmp_path):
    trace, plot = tmp_path / "trace.json", tmp_path / "plot.svg"
    code, _, err = simulate(MLP, "--trace", str(trace), "--plot", str(plot))
    assert code == 0
    assert err.splitlines() == [f"wrote {trace}", f"wrote {plot}"]
    assert trace.stat().st_size > 0
    assert plot.stat().st_size > 0


@pytest.mark.parametrize("subcommand", [(), ("scale", "--over", "batch.micro=32,64")])
def test_unsupported_plot_format_is_rejected_before_predicting(simulate, subcommand):
    code, out, err = simulate(*subcommand[:1], MLP, *subcommand[1:], "--plot", "curve.gif")
    assert (code, out) == (2, "")
    assert "allowed: .svg, .png" in err


def test_a_file_that_cannot_be_written_is_exit_code_2(simulate, tmp_path):
    path = tmp_path / "no" / "trace.json"
    code, out, err = simulate(MLP, "--trace", str(path))
    assert (code, out) == (2, "")
    assert f"cannot write {path}: directory {path.parent} does not exist" in err


def test_simulating_every_rank_gives_the_same_step_time_as_one_per_identical_group(simulate):
    folded = json.loads(simulate(MLP, "--json")[1])
    unfolded = json.loads(simulate(MLP, "--json", "--unfolded")[1])
    assert unfolded["step_time_s"] == pytest.approx(folded["step_time_s"], rel=1e-9)


def test_scale_prints_a_table_and_writes_csv(simulate, tmp_path):
    csv = tmp_path / "curve.csv"
    over = ("--over", "cluster.nodes=1,2,4")
    plan = str(ROOT / "plans" / "resnet50-16gpu-ethernet.toml")
    code, out, _ = simulate("scale", plan, *over, "--csv", str(csv))
    assert code == 0
    assert out
    assert len(csv.read_text(encoding="utf-8").splitlines()) == 4
    code, out, _ = simulate("scale", plan, *over, "--json")
    assert code == 0
    assert isinstance(json.loads(out), dict)
