"""The `simulate run` and `simulate validate` commands."""

import json
import os
import subprocess
import sys

import pytest

from tests.paths import ROOT

torch = pytest.importorskip("torch")

from rehearsal import simulate  # noqa: E402
from rehearsal.calibration.backend.validating import validation  # noqa: E402
from rehearsal.simulator.cli import main  # noqa: E402
from tests.calibration.backend.small_plans import GPT, MLP, make_plan  # noqa: E402
from tests.calibration.backend.worlds import build_child_environment  # noqa: E402

CPU_PROFILE = ROOT / "plans/profiles/cpu-profile-2026-12-25.toml"


@pytest.fixture
def plan_file(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text(MLP.replace('framework = "torch"', ""))
    return str(path)


def run_cli(capsys, *args):
    with pytest.raises(SystemExit) as caught:
        main(args)
    return caught.value.code, *capsys.readouterr()


def test_run_prints_measurements_as_json(capsys, plan_file):
    code, out, _ = run_cli(capsys, "run", plan_file, "--steps", "2", "--json")
    document = json.loads(out)
    assert code == 0
    assert len(document["step_times_s"]) == 2
    assert document["world_size"] == 2
    # Two copies of 16 x 32 + 32 x 32 + 32 x 32 + 32 x 10 weights and 106 biases.
    assert document["parameters"] == 2 * 2986
    assert document["ledger"] == [
        {"op": "all-reduce", "axis": "data", "bytes": 4 * 2986, "count": 1}
    ]
    assert sum(document["breakdown"].values()) == pytest.approx(document["step_time_s"])


def test_validate_reports_matching_communication_and_writes_a_chrome_trace(
    capsys, plan_file, tmp_path
):
    trace = tmp_path / "trace.json"
    args = ["validate", plan_file, "--steps", "1", "--json", "--trace", str(trace)]
    code, out, _ = run_cli(
        capsys, *args, "--set", f"cluster.device={CPU_PROFILE}", "--set", "cluster.fabric="
    )
    document = json.loads(out)
    assert code == 0
    assert document["ledger_equal"] is True
    (plan,) = document["plans"]
    assert plan["ledger_equal"] is True
    assert set(plan) == {
        *("plan", "has_common_step", "stated_keys", "ledger_equal", "losses_equal", "loss_check"),
        *("predicted", "measured", "error", "memory", "other_hardware"),
    }
    assert plan["losses_equal"] is True
    assert plan["error"]["step_time_s"] == pytest.approx(
        plan["predicted"]["step_time_s"] / plan["measured"]["step_time_s"] - 1
    )
    events = json.loads(trace.read_text())["traceEvents"]
    names = [event["args"]["name"] for event in events if event["name"] == "process_name"]
    assert names == ["predicted", "measured"]
    assert {1, 2} == {event["pid"] for event in events if event["ph"] == "X"}


def test_communication_mismatch_exits_with_code_4(capsys, plan_file, monkeypatch):
    def predict_smaller_model(run, _measured):
        return simulate(run.plan.source.replace({"model.widths": (16, 10)}))

    monkeypatch.setattr(validation.PreparedExecution, "predict_as_run", predict_smaller_model)
    code, out, err = run_cli(capsys, "validate", plan_file, "--steps", "1")
    assert code == 4
    assert "UNEQUAL" in out
    assert "predicted 680 B in 1 call, sent 11944 B in 1 call" in out
    assert "the communication that ran differs from the prediction" in err


def test_unsupported_plan_exits_with_code_2(capsys, plan_file):
    changes = ["parallelism.zero=3", "training.optimizer=adafactor"]
    args = [arg for change in changes for arg in ("--set", change)]
    code, _, err = run_cli(capsys, "run", plan_file, *args)
    assert code == 2
    assert "training.optimizer" in err
    assert "is not supported in real runs yet" in err


def test_parameter_servers_run_as_extra_processes(capsys, plan_file):
    override_args = ["--set", "synchronization.scheme=parameter-server"]
    args = ["run", plan_file, *override_args, "--steps", "1", "--json"]
    code, out, _ = run_cli(capsys, *args)
    document = json.loads(out)
    assert code == 0
    assert document["world_size"] == 2
    assert {row["op"] for row in document["ledger"]} == {"push", "pull"}
    assert document["breakdown"]["exposed_communication_s"] > 0


def test_validate_prints_one_line_per_plan(capsys, tmp_path):
    path, local_sgd_path = tmp_path / "plan.toml", tmp_path / "apart.toml"
    path.write_text(make_plan(GPT).dump())
    overrides = {"synchronization__scheme": "local-sgd", "synchronization__period": 4}
    local_sgd_path.write_text(make_plan(MLP, **overrides).dump())
    code, out, _ = run_cli(capsys, "validate", str(path), str(local_sgd_path), "--steps", "1")
    assert code == 0
    notices, table = out.split("\n\n")
    assert notices.count("ran on CPUs") == 2
    verdicts = [line.split()[-2:] for line in table.splitlines()[1:3]]
    assert verdicts == [["equal", "equal"], ["equal", "-"]]
    assert "local-sgd is a relaxed scheme" in out


def test_only_rank_0_prints_under_torchrun(plan_file):
    torchrun_args = ["--nproc-per-node=2", "--standalone", "-m", "rehearsal"]
    run_args = ["run", plan_file, "--steps", "1", "--json"]
    process = subprocess.run(
        [sys.executable, "-m", "torch.distributed.run", *torchrun_args, *run_args],
        env=build_child_environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    assert json.loads(process.stdout)["world_size"] == 2


def test_emulated_network_is_rejected_for_one_node(capsys, plan_file):
    code, _, err = run_cli(capsys, "run", plan_file, "--network", "emulated")
    assert code != 0
    assert "cluster.nodes: a single node has no network to emulate" in err


def test_too_many_local_ranks_are_rejected(capsys, plan_file):
    args = ["--set", "batch.global=4096", "--set", "cluster.nodes=512"]
    args += ["--set", "cluster.network.link=ethernet-10", "--set", "parallelism.data="]
    code, _, err = run_cli(capsys, "run", plan_file, *args)
    assert code != 0
    assert "processes can be started locally" in err


def test_too_many_ranks_per_core_are_rejected(capsys, plan_file, monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 1)
    args = ["--set", "batch.global=4096", "--set", "cluster.nodes=16"]
    args += ["--set", "cluster.network.link=ethernet-10", "--set", "parallelism.data="]
    code, _, err = run_cli(capsys, "run", plan_file, *args)
    assert code == 2
    assert "ranks for 1 CPU cores" in err
