"""Titles, conclusions and plots name keys in words, while files keep the keys."""

import tomllib
from pathlib import Path

import pytest

from rehearsal import load_example, scale
from rehearsal.simulator.key_aliases import canonical_key
from rehearsal.simulator.output.reporting import key_words
from rehearsal.simulator.output.reporting.key_words import name_key, name_value
from rehearsal.simulator.planning.sections.short_keys import expand_value_key, is_plan_key


@pytest.fixture(scope="module")
def plan():
    return load_example("scaling-gpt-1.3b").replace(nodes=4, global_=32)


@pytest.mark.parametrize(
    ("key", "value", "name", "phrase"),
    [
        ("sites.latency", "10 ms", "latency between sites", "10 ms between sites"),
        ("network.bandwidth", "420 Gbit/s", "bandwidth per NIC", "420 Gbit/s per NIC"),
        ("seq_len", 126976, "sequence length", "126,976 tokens"),
        ("run.tokens", 73e9, "training tokens", "73 B tokens"),
        ("nics_per_node", 1, "NICs per node", "1 NIC per node"),
        ("nics_per_node", None, "NICs per node", "the default NICs per node"),
        ("micro", 4, "micro-batch", "micro-batch 4"),
        ("zero", 3, "ZeRO stage", "ZeRO-3"),
        ("node_mtbf", "30 d", "node MTBF", "a node MTBF of 30 d"),
        ("prices.h100", 2.5, "price of H100", "$2.50 per hour of H100"),
        ("device", "my/h100.toml", "GPU", "my/h100.toml"),
        ("hop_latency", "5 us", "hop latency", "hop latency 5 us"),
        ("fused_loss", False, "fused loss", "fused loss off"),
    ],
)
def test_key_and_value_have_words(key, value, name, phrase):
    key = expand_value_key(key)
    assert (name_key(key), name_value(key, value)) == (name, phrase)


def test_table_of_words_has_only_canonical_keys():
    words = tomllib.loads(Path(key_words.__file__).with_suffix(".toml").read_text())
    keys = (key.replace("groups.", "groups[0].") for key in words)
    unknown = {key for key in keys if not is_plan_key(key) or canonical_key(key) != key}
    assert unknown == {"plan", "variant", "parallelism"}
    assert all(phrase.count("{}") == 1 for _, phrase in words.values())


def test_conclusion_names_nodes_of_a_gpu_and_rows_keep_the_keys(plan):
    priced = plan.replace({"run.tokens": 1e9, "run.price": 2, "link": "infiniband-ndr"})
    result = scale(priced, {"nodes": [2, 4], "device": ["a100", "b200"]}, show="cost")
    assert "best: 2 nodes of B200" in result.answer
    assert [*result.rows[0].values()][:2] == [2, "a100"]
    ties = scale(plan, {"link": ["ethernet-10", "ethernet-25"], "hop_latency": ["0 s", "1 ns"]})
    assert ties.rows[0]["tie"] == "hop_latency"


def test_plot_shows_the_quantity_of_the_table(plan):
    result = scale(plan, {"link": ["ethernet-10", "ethernet-25"], "nodes": [2, 4]}, weak=True)
    assert "step time by link and nodes" in result.title
    assert result.plot().axes[0].get_ylabel() == "step time [s]"


@pytest.mark.parametrize("explain", [False, True])
def test_reason_that_differs_only_in_numbers_is_given_once(plan, explain):
    text = " ".join(scale(plan, {"nodes": "2..7:1"}).text(explain=explain).split())
    assert text.count("must be an integer") == (4 if explain else 1)
    assert "invalid 3 nodes: batch.global" in text
    assert "likewise 5, 6 and 7 nodes" in text
