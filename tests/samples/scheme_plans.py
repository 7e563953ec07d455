"""A small plan for every synchronization scheme, and for the variants that send other messages."""

from rehearsal import Plan
from tests.samples import scheme_functions

SCHEME_SETTINGS = {
    "all-reduce": {"scheme": "all-reduce"},
    "parameter-server": {"scheme": "parameter-server"},
    "asynchronous": {"scheme": "asynchronous"},
    "softsync": {"scheme": "asynchronous", "softsync": 2},
    "downpour": {"scheme": "downpour", "n_push": 2, "n_fetch": 4},
    "stale-synchronous": {"scheme": "stale-synchronous", "bound": 2},
    "backup-workers": {"scheme": "backup-workers", "backups": 1},
    "sandblaster": {"scheme": "sandblaster", "portions": 16},
    "elastic-averaging": {"scheme": "elastic-averaging", "period": 4, "prefetch": 1},
    "elastic-neighbors": {"scheme": "elastic-averaging", "period": 4, "centre": "neighbors"},
    "local-sgd": {"scheme": "local-sgd", "period": 4},
    "local-groups": {"scheme": "local-sgd", "period": 2, "groups": 2, "global_period": 2},
    "local-by-layer": {"scheme": "local-sgd", "period": 3, "by_layer": True},
    "diloco": {"scheme": "diloco", "period": 6, "fragments": 2, "overlap_steps": 1},
    "asynchronous-diloco": {"scheme": "asynchronous-diloco", "period": 4, "quorum": 2},
    "gossip": {"scheme": "gossip"},
    "sgp": {"scheme": "gossip", "exchange": "sgp", "prefetch": 1},
    "ad-psgd": {"scheme": "gossip", "exchange": "ad-psgd"},
    "hogwild": {"scheme": "hogwild"},
    "hogwild-locked": {"scheme": "hogwild", "writes": "locked"},
    "project-adam": {
        "scheme": "project-adam",
        "n_push": 2,
        "dedicated_servers": True,
        "server_device": "xeon-8480",
    },
    "function-gossip": {"scheme": scheme_functions.d_psgd},
    "function-streaming": {"scheme": scheme_functions.streaming_diloco},
    "function-compressed": {"scheme": scheme_functions.compressed_sgd},
}
_THREADS = {"device": "xeon-8480", "nodes": 1, "gpus_per_node": 1}


def make_scheme_plan(name, num_workers=4, slowdown=None, **overrides):
    """Return AlexNet on one GPU per node, of which the last may be slow, or on CPU threads."""
    cluster = {"device": "k40", "nodes": num_workers, "gpus_per_node": 1}
    cluster["network"] = {"link": "infiniband-fdr"}
    if slowdown:
        cluster["stragglers"] = [{"nodes": [num_workers - 1], "slowdown": slowdown}]
    if name.startswith("hogwild"):
        cluster = _THREADS | {"cores": num_workers}
    sync = SCHEME_SETTINGS[name]
    plan = Plan(
        model="alexnet",
        batch={"global": 128 * sync.get("portions", num_workers), "micro": 128},
        training={"precision": "fp32", "optimizer": "momentum"},
        cluster=cluster,
        synchronization=sync,
    )
    return plan.replace(overrides)
