"""The table, JSON, plot and errors of `simulate learn`."""

import json
import re

import pytest

from rehearsal.simulator.cli import main

PLAN = """
[model]
name = "lenet-5"
[batch]
global = 64
[training]
precision = "fp32"
optimizer = "sgd"
[synchronization]
scheme = "{}"
[cluster]
device = "k80"
nodes = 4
network = {{ link = "ethernet-1" }}
"""


@pytest.fixture
def run_learn(tmp_path, monkeypatch, capsys):
    """Run `simulate learn` on one plan per scheme; return code, stdout and stderr."""
    monkeypatch.chdir(tmp_path)

    def run(*schemes, options=()):
        for scheme in schemes:
            (tmp_path / f"{scheme}.toml").write_text(PLAN.format(scheme), "utf-8")
        with pytest.raises(SystemExit) as exit_info:
            main(["learn", *(f"{scheme}.toml" for scheme in schemes), *options])
        return exit_info.value.code, *capsys.readouterr()

    return run


def test_plans_share_one_table_and_one_plot(run_learn, tmp_path):
    options = ("--problem", "quadratic", "--batches", "50", "--plot", "a.svg")
    options += ("--rate", "0.5", "--rate", "9")
    code, out, _ = run_learn("all-reduce", "local-sgd", options=options)
    assert code == 0
    heading, _, table, _ = out.split("\n\n")
    rows = table.splitlines()[1:]
    assert heading.startswith("quadratic")
    assert [row.split()[1] for row in rows] == ["all-reduce", "local-sgd"]
    assert [row.split()[3] for row in rows] == ["0.5", "0.5"]
    assert "local-sgd" in (tmp_path / "a.svg").read_text("utf-8")


def test_scheme_and_over_options_give_one_result_per_scheme_and_link(run_learn):
    options = ("--problem", "quadratic", "--batches", "99", "--rate", "0.9", "--json")
    options += ("--scheme", "all-reduce", "--scheme", "local-sgd period=5")
    options += ("--over", "cluster.network.link=ethernet-1,infiniband-edr")
    code, out, _ = run_learn("gossip", options=options)
    assert code == 0
    plans = json.loads(out)["plans"]
    assert [(plan["plan"], *plan["settings"].values()) for plan in plans] == [
        (scheme, link)
        for link in ("ethernet-1", "infiniband-edr")
        for scheme in ("all-reduce", "local-sgd period=5")
    ]
    assert plans[0]["time_to_target_s"] > plans[2]["time_to_target_s"]


def test_divergence_time_is_reported(run_learn, tmp_path):
    options = ("--batches", "50", "--rate", "9")
    _, out, _ = run_learn("all-reduce", options=(*options, "--plot", "a.svg"))
    assert re.search(r"diverged at \S+ \w+", out)
    assert "cross: diverged" in (tmp_path / "a.svg").read_text("utf-8")
    _, out, _ = run_learn("all-reduce", options=(*options, "--json"))
    (plan,) = json.loads(out)["plans"]
    assert plan["diverged_at_s"] > 0
    assert plan["time_to_target_s"] is None


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--set", "synchronization.compression=sign"), "synchronization.compression"),
        (("--set", "training.optimizer=muon"), "training.optimizer"),
        (("--rate", "0"), "--rate"),
        (("--problem", "digit"), "--problem"),
        (("--plot", "a.gif"), "unknown image format"),
        (("--scheme", ""), "--scheme"),
        (("--scheme", "local-sdg"), "--scheme local-sdg: synchronization.scheme"),
        (("--scheme", "local-sgd period"), "--scheme period"),
        (("--scheme", "local-sgd bound=2"), "synchronization.bound: applies only"),
        (("--over", "cluster.nodes"), "--over"),
    ],
)
def test_unsupported_options_fail_without_a_traceback(run_learn, options, message):
    code, out, err = run_learn("all-reduce", options=options)
    assert (code, out) == (2, "")
    assert message in err
    assert "Traceback" not in err


def test_learn_rejects_runs_above_the_gradient_computation_limit(run_learn):
    options = ("--batches", "300000", "--problem", "quadratic")
    code, _, err = run_learn("all-reduce", options=options)
    assert code == 2
    assert "1,200,000 gradient computations, which exceeds the limit" in err
    assert "use at most 262,144 batches" in err
