"""A sweep with too many points is refused before they are listed."""

import pytest
from click.testing import CliRunner

from rehearsal import Plan, learn, scale, search
from rehearsal.calibration.backend.shrinking.emulated_comparison import reduce_comparison
from rehearsal.simulator.analyses.scaling import sweep
from rehearsal.simulator.cli.commands import cli
from rehearsal.simulator.errors import TooExpensive

CLUSTER = {"gpu": "a100", "gpus_per_node": 2}
PLAN = Plan.from_mapping(
    {"model": {"name": "gpt2"}, "batch": {"global": 8, "micro": 1}, "cluster": CLUSTER}
)
COLLECTIVE = {"collective": {"pattern": "all-reduce", "size": "1 MiB"}, "cluster": CLUSTER}
MILLIONS = {"nodes": range(1, 2001), "gpus_per_node": range(1, 2001)}
HALF = {"nodes": range(1, 401), "gpus_per_node": range(1, 401)}  # of the limit, and a little more
THOUSANDS = {"nodes": range(1, 101), "gpus_per_node": range(1, 101)}


@pytest.fixture(autouse=True)
def _forbid_listing(monkeypatch):
    monkeypatch.delenv("REHEARSAL_MAX_CPU_TIME", raising=False)
    monkeypatch.setattr(sweep, "product", lambda *_: pytest.fail("the points were listed"))


@pytest.mark.parametrize(
    ("ask", "expected"),
    [
        (lambda: scale(PLAN, MILLIONS), "2,000 values of nodes x 2,000 values of gpus_per_node"),
        (lambda: scale(COLLECTIVE, MILLIONS), "4,000,000 points.*at most 300,000 points"),
        (lambda: scale(PLAN, {"nodes": range(1, 10**12)}), "999,999,999,999 points"),
        (lambda: scale([PLAN, PLAN], HALF), "2 plans x 400 values.* 320,000 points"),
        (lambda: scale([COLLECTIVE, COLLECTIVE], HALF), "2 plans x"),
        (lambda: scale(PLAN, HALF, variants={"a": {}, "b": {}}), "2 values of variant x"),
        (lambda: scale(PLAN, {**HALF, ("tp", "pp"): [(1, 2), (2, 1)]}), r"2 values of tp\+pp"),
        (lambda: search(PLAN, over=HALF), "160,000 points.*at most 12,000"),
        (lambda: search(PLAN, nodes=range(1, 10**9)), "999,999,999 values of nodes"),
        (lambda: learn([PLAN, PLAN], over=THOUSANDS), "20,000 points.*at most 12,000"),
        (lambda: reduce_comparison([("a", PLAN), ("b", PLAN)], THOUSANDS), "at most 12,000"),
    ],
)
def test_the_message_has_the_keys_their_counts_and_the_limit(ask, expected):
    with pytest.raises(TooExpensive, match=expected) as caught:
        ask()
    assert len(caught.value.faults) == 1


def test_the_command_raises_an_error_with_exit_code_2(tmp_path):
    PLAN.save(tmp_path / "plan.toml")
    over = ["--over", "nodes=1..2000:1", "--over", "batch.micro=1..2000:1"]
    error = CliRunner().invoke(cli, ["scale", str(tmp_path / "plan.toml"), *over]).exception
    assert isinstance(error, TooExpensive)
    assert error.exit_code == 2


def test_the_node_counts_of_a_search_multiply_its_clusters(monkeypatch):
    monkeypatch.setattr(sweep, "product", lambda *_: [])
    with pytest.raises(TooExpensive, match="1,000 values of gpus_per_node x 1,000 values of nodes"):
        search(PLAN, over={"gpus_per_node": range(1, 1001)}, nodes=range(1, 1001))


def test_a_higher_cpu_time_limit_allows_more_points(monkeypatch):
    monkeypatch.setattr(sweep, "product", lambda *_: [])
    assert sweep.expand_sweep(HALF) == []
    monkeypatch.setenv("REHEARSAL_MAX_CPU_TIME", "10 h")
    assert sweep.expand_sweep(HALF, num_plans=2) == []
