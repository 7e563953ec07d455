"""A lower bound on the step time from the bytes that must cross between sites.

It counts the messages of `bounds.py` with each site as one node, and imports no simulator code.
"""

from collections import Counter
from itertools import accumulate

from tests.oracles import bounds


class MinSiteTraffic(bounds.MinNicTraffic):
    """A lower bound on the bytes that collectives move into and out of each site."""

    def __init__(self, plan, site_of_rank):
        super().__init__(plan)
        num_sites = plan["cluster.sites.count"]
        link_rate = float(plan["cluster.sites.bandwidth"].removesuffix(" Gbit/s")) * 1e9 / 8
        self.gpus_per_node, self.site_of_rank = 1, site_of_rank
        self.site_of_node = site_of_rank[:: plan["cluster.gpus_per_node"]]
        self.servers = plan.get("synchronization.servers")
        self.node_rates = [(num_sites - 1) * link_rate] * num_sites

    def add(self, pattern, ranks, size):
        super().add(pattern, [self.site_of_rank[rank] for rank in ranks], size)

    def max_local_share(self, *_):
        """Return the largest share of the servers, which are spread over the nodes, at one site."""
        sites = self.site_of_node
        servers = self.servers or len(sites)
        counts = Counter(sites[server * len(sites) // servers] for server in range(servers))
        return max(counts.values()) / servers


def _site_of(plan, index, count):
    """Return the site of item `index` of `count`, which sites get in proportion to their nodes."""
    ends = accumulate(bounds.nodes_by_site(plan))
    return sum(index * plan["cluster.nodes"] >= end * count for end in ends)


def _consecutive_sites(plan):
    num_ranks = plan["cluster.nodes"] * plan["cluster.gpus_per_node"]
    return [_site_of(plan, rank, num_ranks) for rank in range(num_ranks)]


def collective_seconds(plan):
    """Return a collective benchmark's bytes between sites over their bandwidth."""
    traffic = MinSiteTraffic(plan, _consecutive_sites(plan))
    size = bounds.collective_bytes(plan)
    traffic.add(plan["collective.pattern"], range(bounds.collective_ranks(plan)), size)
    return traffic.seconds()


def step_seconds(plan, settings):
    """Return a step's bytes between sites over their bandwidth."""
    parallelism, sync = settings.parallelism, settings.synchronization
    if "model.file" in plan or sync.dedicated_servers:
        return 0.0
    plan = bounds.with_equal_blocks(plan, settings)
    ranks, num_sites = bounds._rank_coordinates(settings), plan["cluster.sites.count"]
    sites = _consecutive_sites(plan)
    is_synchronous = sync.scheme in bounds.SYNCHRONOUS_SCHEMES
    if parallelism.site_axis == "pipeline":
        sites = [_site_of(plan, rank.stage, parallelism.pipeline) for rank in ranks]
    elif parallelism.site_axis == "data" and is_synchronous:
        sites = [_site_of(plan, rank.replica, ranks[-1].replica + 1) for rank in ranks]
    traffic = MinSiteTraffic(plan, sites)
    if not is_synchronous:
        bounds._add_exchanges(traffic, ranks, plan | {"cluster.nodes": num_sites}, settings)
        return traffic.seconds()
    if "model.heads" in plan:
        bounds._add_activations(traffic, ranks, plan, settings)
    bounds._add_gradients(traffic, ranks, plan, settings)
    return traffic.seconds()
