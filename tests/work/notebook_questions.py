"""Small versions of the sweeps that users wait for longest, asked as in a notebook."""

import rehearsal


def sweep_a_large_job():
    over = {
        "nodes": [8, 32],
        "device": ["h100", "h200"],
        "sequence_length": [1024, 8192],
    }
    return rehearsal.scale(rehearsal.load_example("llama3-70b-64gpu").replace(global_=512), over)


def sweep_schemes_on_graphs():
    plan = rehearsal.Plan("tests/work/small-gpt.toml").replace(library="ddp", nodes=4, global_=4)
    over = {
        "network.topology": ["ring", "random"],
        "scheme": ["all-reduce", "parameter-server", "asynchronous", "local-sgd", "gossip"],
    }
    return rehearsal.scale(plan, over)


def search_fewest_nodes_for_a_throughput():
    plan = rehearsal.Plan(
        model={"name": "mixtral-8x7b", "layers": 2, "sequence_length": 2048},
        batch={"global": 24},
        training={"library": "megatron-lm"},
        cluster={"device": "h100", "gpus_per_node": 1},
    )
    over = {"device": ["h100", "h200"], "nodes": [2, 4]}
    result = rehearsal.search(plan, "devices", over=over, within={"throughput": 150_000})
    assert result.thresholds, "the limit must lie between the swept counts"
    return result


def search_fewest_nodes_for_a_deadline():
    plan = rehearsal.Plan(
        model={"name": "llama3-8b", "layers": 2},
        batch={"global": 24},
        training={"library": "torchtitan"},
        cluster={"device": "h100", "gpus_per_node": 1},
        run={"tokens": 4e11},
    )
    result = rehearsal.search(plan, "devices", nodes="2..4", within={"days": 30})
    assert result.thresholds, "the limit must lie between the swept counts"
    return result


QUESTIONS = {
    "sweep of a large job": sweep_a_large_job,
    "sweep of schemes on graphs": sweep_schemes_on_graphs,
    "fewest nodes for a throughput": search_fewest_nodes_for_a_throughput,
    "fewest nodes for a deadline": search_fewest_nodes_for_a_deadline,
}
