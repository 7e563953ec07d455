"""Lower bounds on the step time, from a plan's dimensions and vendor data sheets alone.

Nothing here imports the simulator. `plan` is the generator's dict of dotted keys. `settings` is the
loaded plan, read only for what libraries and defaults decide: dtypes, ZeRO stage, scheme and
micro-batch size. The counts omit whatever a correct implementation could avoid (biases, norms,
recomputation), so every bound is strict.
"""

from collections import Counter, defaultdict
from itertools import product
from math import ceil, inf
from typing import NamedTuple

from tests.oracles.data_sheets import (
    CAPTURED_LLAMA,
    CAPTURED_UNET,
    CONVNETS,
    CPU_PEAK_TFLOPS,
    DTYPE_BYTES,
    LINE_RATE_GBITS,
    MAX_MEMORY_BANDWIDTH,
    OTHER_PEAK_TFLOPS,
    PEAK_TFLOPS,
    RACK_PEAK_TFLOPS,
)

SYNCHRONOUS_SCHEMES = ("all-reduce", "parameter-server")

# Winograd's F(4x4, 3x3) needs 36 multiplications where direct convolution needs 144.
WINOGRAD_SAVING = 4


class ModelSize(NamedTuple):
    """Trainable dense and routed-expert parameters, and the FLOP per sample."""

    dense_params: float
    expert_params: float
    flop: float


def with_dimensions(plan):
    """Return the plan with the model dimensions filled in if it loads the captured Llama."""
    if not plan.get("model.file", "").endswith("llama.json"):
        return plan
    return plan | {f"model.{key}": value for key, value in CAPTURED_LLAMA.items()}


def _model_keys(plan):
    return {key[6:]: value for key, value in plan.items() if key.startswith("model.")}


def model_size(plan):
    model = _model_keys(plan)
    if "heads" in model:
        # An encoder-decoder has at least the weights of a GPT with its dimensions.
        length = {"sequence_length": _min_tokens(plan)}
        return _transformer_size({"family": "gpt"} | model | length)
    if model.get("file", "").endswith("unet.json"):
        parameters, multiply_adds = CAPTURED_UNET
        return ModelSize(parameters, 0, 6 * multiply_adds / WINOGRAD_SAVING)
    if "name" in model:
        # Thinning divides both channel counts of a layer; a larger image only adds work.
        parameters, multiply_adds = (
            n / model.get("thinning", 1) ** 2 for n in CONVNETS[model["name"]]
        )
        # The first layer, under a tenth of the work, needs no input gradient.
        return ModelSize(parameters, 0, 5.8 * multiply_adds / WINOGRAD_SAVING)
    widths = model["widths"]
    weights = sum(a * b for a, b in zip(widths, widths[1:], strict=False))  # noqa: RUF007
    return ModelSize(weights, 0, 6 * weights - 2 * widths[0] * widths[1])


def _min_tokens(plan):
    """Return a lower bound on the tokens per sample that use every weight."""
    max_length = plan.get("model.decoder_length", plan["model.sequence_length"])
    # Truncation at twice the mean or more removes under a tenth of the tokens.
    fill_fraction = 0.9 * plan.get("batch.mean_length", inf) / plan["model.sequence_length"]
    return max_length * min(fill_fraction, 1)


def _attention_share(model_file):
    """Return the fraction of the blocks that have softmax attention."""
    return 0.5 if model_file.endswith("qwen3_5.json") else 1


class AttentionSize(NamedTuple):
    """A block's attention: weights before and after it, and features per token."""

    input_params: float
    output_params: float
    score_width: float  # of the queries and the outputs together
    kv_width: float  # of the least that stands for the keys and values


def _attention_size(model):
    hidden, heads = model["hidden"], model["heads"]
    if "kv_lora_rank" not in model:
        width = model.get("head_dim", hidden / heads)
        query, key_value = heads * width, 2 * model.get("kv_heads", heads) * width
        return AttentionSize(hidden * (query + key_value), query * hidden, 2 * query, key_value)
    query, value = (
        heads * (model["qk_nope_head_dim"] + model["qk_rope_head_dim"]),
        heads * model["v_head_dim"],
    )
    latent = model["kv_lora_rank"] + model["qk_rope_head_dim"]
    params = model["q_lora_rank"] * (hidden + query) or hidden * query
    params += hidden * latent + model["kv_lora_rank"] * (heads * model["qk_nope_head_dim"] + value)
    return AttentionSize(params, value * hidden, query + value, latent)


def _transformer_size(model):
    hidden, layers, tokens = model["hidden"], model["layers"], model["sequence_length"]
    attention = _attention_size(model)
    ffn_matrices = 3 if model["family"] == "llama" else 2
    moe_layers = layers - model.get("dense_layers", 0) if "experts" in model else 0
    params_per_expert = ffn_matrices * hidden * model.get("expert_feed_forward", 0)
    block_params = layers * (attention.input_params + attention.output_params)
    block_params += moe_layers * params_per_expert * model.get("shared_experts", 0)
    block_params += (layers - moe_layers) * ffn_matrices * hidden * model["feed_forward"]
    head_params = hidden * model["vocabulary"]
    active_params = block_params + moe_layers * params_per_expert * model.get("top_k", 0)
    is_classifier = model.get("task", "").endswith("classification")
    active_params += 0 if is_classifier else head_params
    # QK^T and PV, forward and twice that backward; a causal mask skips half.
    attention_flop = (
        6 * layers * tokens * attention.score_width / (1 if model["family"] == "bert" else 2)
    )
    attention_flop *= _attention_share(model.get("file", ""))
    if model.get("freeze_language_model"):
        return ModelSize(0, 0, tokens * (2 * active_params + attention_flop / 3))
    if "lora_rank" in model:
        # Frozen weights get no gradient, and the first block's input needs none.
        flop = 4 * active_params - 2 * attention.input_params + attention_flop
        lora_params = (
            layers * model["lora_rank"] * (hidden + attention.score_width / 2 + attention.kv_width)
        )
        return ModelSize(lora_params, 0, tokens * flop)
    is_tied = model.get("tied_embeddings", model["family"] != "llama")
    embeddings = head_params * (1 if is_tied or is_classifier else 2)
    expert_params = moe_layers * params_per_expert * model.get("experts", 0)
    return ModelSize(
        block_params + embeddings, expert_params, tokens * (6 * active_params + attention_flop)
    )


def compute_seconds(plan, settings):
    """Return the step's FLOP divided by the peak FLOP/s of its GPUs."""
    plan = with_dimensions(plan)
    precision = settings.training.precision.removesuffix("-block")
    peaks_by_device = PEAK_TFLOPS | CPU_PEAK_TFLOPS | RACK_PEAK_TFLOPS | OTHER_PEAK_TFLOPS
    peaks = [peaks_by_device[plan["cluster.device"]][precision]] * plan["cluster.nodes"]
    for straggler in plan.get("cluster.stragglers", ()):
        for node in straggler.get("nodes", ()):  # a share of the nodes is only slower
            device_peaks = peaks_by_device[straggler.get("device", plan["cluster.device"])]
            peaks[node] = device_peaks[precision] / straggler.get("slowdown", 1)
    splits_batch_evenly = (
        settings.synchronization.scheme in SYNCHRONOUS_SCHEMES
        and settings.parallelism.pipeline == 1
        and settings.batch.balance == "even"
    )
    total_peak = min(peaks) * len(peaks) if splits_batch_evenly else sum(peaks)
    flop = model_size(plan).flop * plan["batch.global"]
    flop *= plan.get("synchronization.support", 1)  # Hogwild's sparse samples
    if settings.synchronization.scheme == "project-adam":
        flop -= 2 * model_size(plan).dense_params * plan["batch.global"]  # on the servers
    return flop / (total_peak * plan["cluster.gpus_per_node"] * 1e12)


class MinNicTraffic:
    """A lower bound on the bytes that collectives move through each node's NICs."""

    def __init__(self, plan):
        self.gpus_per_node = plan["cluster.gpus_per_node"]
        self.link_rate = link_rate(plan)
        self.node_rates = [self.link_rate * count for count in _max_links_per_node(plan)]
        self.sent, self.received = Counter(), Counter()
        self.total_bytes = 0.0  # may exceed the per-node sum if any node could send it
        self.server_time = 0.0  # seconds

    def add(self, pattern, ranks, size):
        """Add a collective of `size` bytes, as NCCL counts; the root is `ranks[0]`."""
        ranks_by_node = Counter(rank // self.gpus_per_node for rank in ranks)
        if len(ranks_by_node) == 1:
            return
        root = ranks[0] // self.gpus_per_node
        flows = []
        for node, count in ranks_by_node.items():
            local_bytes = size * count / len(ranks)
            remote_bytes = size - local_bytes
            sent, received = {
                "all-reduce": (size, size),
                "all-gather": (local_bytes, remote_bytes),
                "reduce-scatter": (remote_bytes, local_bytes),
                "all-to-all": (count * remote_bytes, count * remote_bytes),
                "broadcast": (size, 0) if node == root else (0, size),
                "reduce": (0, size) if node == root else (size, 0),
                "scatter": (remote_bytes, 0) if node == root else (0, local_bytes),
                "gather": (0, remote_bytes) if node == root else (local_bytes, 0),
            }[pattern]
            self.sent[node] += sent
            self.received[node] += received
            flows.append((sent, received))
        if pattern == "all-reduce":
            # Patarasuk and Yuan, JPDC 69(2), 2009; holds unless switches reduce.
            self.total_bytes += 2 * (len(ranks_by_node) - 1) * size
        else:
            self.total_bytes += max(map(sum, zip(*flows, strict=True)))

    def max_local_share(self, servers, nodes):
        """Return the share of a push that stays on its node, for the best-placed worker."""
        return 1 / min(servers, nodes)

    def seconds(self):
        node_times = (
            max(self.sent[node], self.received[node]) / rate
            for node, rate in enumerate(self.node_rates)
        )
        return max(*node_times, self.total_bytes / sum(self.node_rates), self.server_time)


def link_rate(plan):
    """Return the combined bandwidth of a node's NICs, treated as one network link [B/s]."""
    gbits = LINE_RATE_GBITS[plan["cluster.network.link"]]
    if "cluster.network.bandwidth" in plan:
        gbits = float(plan["cluster.network.bandwidth"].removesuffix(" Gbit/s"))
    return gbits * 1e9 / 8 * plan["cluster.network.nics_per_node"]


def _max_links_per_node(plan):
    """Return an upper bound on the number of links of each node."""
    nodes = plan["cluster.nodes"]
    match plan.get("cluster.network.topology"):
        case "ring":
            return [2] * nodes
        case "wheel":
            return [max(nodes - 1, 1)] + [3] * (nodes - 1)
        case "random-regular":
            return [plan["cluster.network.degree"]] * nodes
        case "full" | "random":
            return [max(nodes - 1, 1)] * nodes
        case "torus" | "mesh":
            return [2 * len(plan["cluster.network.shape"])] * nodes
        case "hypercube":
            return [max(plan["cluster.network.dimension"], 1)] * nodes
    return [1] * nodes


def nodes_by_site(plan):
    """Return the number of nodes of each site."""
    num_sites = plan.get("cluster.sites.count", 1)
    return plan.get("cluster.sites.nodes") or [plan["cluster.nodes"] // num_sites] * num_sites


def collective_bytes(plan):
    return 1024 * int(plan["collective.size"].removesuffix(" KiB"))


def collective_ranks(plan):
    return plan.get("collective.ranks", plan["cluster.nodes"] * plan["cluster.gpus_per_node"])


def collective_seconds(plan):
    """Return a lower bound on a collective benchmark's time: its bytes over the line rate."""
    traffic = MinNicTraffic(plan)
    ranks = range(collective_ranks(plan))
    traffic.add(plan["collective.pattern"], ranks, collective_bytes(plan))
    return traffic.seconds()


def scan_seconds(plan):
    """Return the time in which all GPUs read the codes of a similarity search's batch."""
    index = {key.removeprefix("similarity_search."): value for key, value in plan.items()}
    codes = min(index["vectors"] * index["probes"] / index["cells"], index.get("max_codes", inf))
    size = index.get("batch", 10_000) * codes * index.get("passing", 1) * index["code_bytes"]
    rate = float(index["scan_rate"].removesuffix(" GB/s")) * 1e9 if "scan_rate" in index else None
    num_gpus = plan["cluster.nodes"] * plan["cluster.gpus_per_node"]
    return size / (num_gpus * (rate or MAX_MEMORY_BANDWIDTH))


class RankCoordinates(NamedTuple):
    """A GPU's mesh coordinates; `replica` counts a worker's DP x CP ranks."""

    worker: int
    stage: int
    replica: int
    tensor: int


def _rank_coordinates(settings):
    """Return the coordinates of all ranks in GPU order."""
    parallelism, sync = settings.parallelism, settings.synchronization
    workers = 1 if sync.scheme in SYNCHRONOUS_SCHEMES else sync.workers or parallelism.data
    replicas, stages = (
        range(parallelism.data * parallelism.context // workers),
        range(parallelism.pipeline),
    )
    tp_ranks = range(parallelism.tensor)
    if parallelism.order == "tensor-pipeline-data":
        return [
            RankCoordinates(0, stage, replica, tp_rank)
            for replica, stage, tp_rank in product(replicas, stages, tp_ranks)
        ]
    return [
        RankCoordinates(*coordinates)
        for coordinates in product(range(workers), stages, replicas, tp_ranks)
    ]


def _group_ranks_by(ranks, key):
    """Return the indices of the ranks, grouped by `key`."""
    groups = defaultdict(list)
    for index, rank in enumerate(ranks):
        groups[key(rank)].append(index)
    return groups.values()


def network_seconds(plan, settings, traffic=None):
    """Return a step's inter-node bytes divided by the line rate, as `traffic` counts them."""
    if settings.synchronization.scheme == "hogwild":
        return 0.0  # threads of one machine
    if plan.get("cluster.nvlink_domain", 0) > plan["cluster.gpus_per_node"]:
        plan = _domains_as_nodes(plan)
    plan = with_dimensions(plan)
    plan = with_equal_blocks(plan, settings)
    traffic, ranks = traffic or MinNicTraffic(plan), _rank_coordinates(settings)
    is_synchronous = settings.synchronization.scheme in SYNCHRONOUS_SCHEMES
    if "model.heads" in plan:
        _add_activations(traffic, ranks, plan, settings)
    _add_gradients(traffic, ranks, plan, settings)
    if not is_synchronous:
        # Workers may share a batch unevenly, so only the total over nodes holds.
        traffic.sent.clear()
        traffic.received.clear()
        _add_exchanges(traffic, ranks, plan, settings)
    elif settings.synchronization.dedicated_servers and ranks[-1].replica > 0:
        # A single replica needs no server. Otherwise each node may sum its replicas before it
        # pushes its model shard.
        num_model_shards = settings.parallelism.tensor * settings.parallelism.pipeline
        _add_servers(traffic, plan, settings, num_pushes=plan["cluster.nodes"] / num_model_shards)
    return traffic.seconds()


def with_equal_blocks(plan, settings):
    """Return the plan with only the layers that every stage has, and that communicate as usual.

    Stages can be uneven, and the one with the fewest blocks bounds them all. A layer that is split
    by neurons, dense among MoE layers or laid out by a rule of its own sends other messages.
    """
    (rule,) = plan.get("parallelism.layers", [{}])
    if rule.get("split") == "neurons":
        return plan | {"model.widths": plan["model.widths"][:-1]}
    if "model.layers" not in plan:
        return plan
    stages = settings.parallelism.pipeline
    chunks = settings.parallelism.num_stages // stages
    blocks = plan["model.layers"] // stages
    if "parallelism.balance" in plan:  # the embedding or the head may take the place of blocks
        blocks = min(settings.parallelism.stages or [0]) * chunks
    blocks -= plan.get("model.dense_layers", 0)
    if rule.get("match") == "block" and "recompute" not in rule:
        blocks -= chunks if "stage_blocks" in rule else 1
    return plan | {"model.layers": max(blocks, 0) * stages, "model.dense_layers": 0}


def _domains_as_nodes(plan):
    """Return the same GPUs and NICs with one node per NVLink domain."""
    domain = plan["cluster.nvlink_domain"]
    nodes_per_domain = domain // plan["cluster.gpus_per_node"]
    nics_key = "cluster.network.nics_per_node"
    if (num_links := max(_max_links_per_node(plan))) > 1:  # each host keeps its own cables
        plan = plan | {"cluster.network.topology": "star", nics_key: num_links * plan[nics_key]}
    return plan | {
        "cluster.nodes": ceil(plan["cluster.nodes"] / nodes_per_domain),
        "cluster.gpus_per_node": domain,
        nics_key: plan[nics_key] * nodes_per_domain,
    }


def _add_activations(traffic, ranks, plan, settings):
    """Add the tensor, context, expert and pipeline traffic of a transformer."""
    parallelism, training = settings.parallelism, settings.training
    tokens = plan["batch.global"] / parallelism.data * _min_tokens(plan) / parallelism.context
    # FP8 is the format of GEMM inputs; activations stay in 16 bits.
    size = tokens * plan["model.hidden"] * max(DTYPE_BYTES[training.precision], 2)
    layers = plan["model.layers"] / parallelism.pipeline
    # Two all-reduces forward and two backward; the experts' pair can be all-to-alls.
    num_calls = layers * (2 if "model.experts" in plan else 4)
    num_calls = max(num_calls - ("model.lora_rank" in plan), 0)
    for group in _group_ranks_by(ranks, lambda rank: rank._replace(tensor=0)):
        traffic.add("all-reduce", group, num_calls * size)

    kv_bytes = (
        size
        / plan["model.hidden"]
        * _attention_size(_model_keys(plan)).kv_width
        / parallelism.tensor
    )
    # A pipeline stage may have only the blocks with linear attention.
    kv_bytes *= _attention_share(plan.get("model.file", "")) == 1
    for group in _group_ranks_by(
        ranks, lambda rank: rank._replace(replica=rank.replica // parallelism.context)
    ):
        if parallelism.context_method == "ulysses":
            # Queries and outputs are at least as large as keys and values; all have gradients.
            traffic.add("all-to-all", group, layers * 4 * kv_bytes)
        elif parallelism.context_balanced:  # or a causal mask lets early tokens ignore later ones
            for pattern in ("all-gather", "reduce-scatter"):
                traffic.add(pattern, group, layers * kv_bytes * parallelism.context)

    # Dispatch and combine, forward and backward; two of the four may be in FP8.
    num_calls = (
        4
        if training.dispatch_precision == "compute"
        else 2 + 2 / max(DTYPE_BYTES[training.precision], 2)
    )
    copies_per_token = plan.get("model.top_k", 0) if settings.moe_dispatcher == "nccl" else 1

    def expert_group_key(rank):
        if parallelism.expert_tensor != 1:
            return rank._replace(replica=rank.replica // parallelism.expert)
        rank_in_stage = rank.replica * parallelism.tensor + rank.tensor
        return rank.worker, rank.stage, rank_in_stage // parallelism.expert

    for group in _group_ranks_by(ranks, expert_group_key):
        traffic.add(
            "all-to-all", group, layers * num_calls * copies_per_token * size / parallelism.tensor
        )

    if "stage_times.transfer" in plan:
        return  # the plan states the time of a send
    for group in _group_ranks_by(ranks, lambda rank: rank._replace(stage=0)):
        for pair in zip(group, group[1:], strict=False):  # noqa: RUF007
            traffic.add("broadcast", pair, size / parallelism.tensor)
            traffic.add("broadcast", pair[::-1], size / parallelism.tensor)


def _gradient_bytes(settings):
    """Return the bytes per parameter that leave a worker, after compression."""
    sync = settings.synchronization
    uncompressed = DTYPE_BYTES[settings.training.gradient_precision]
    if sync.scheme == "parameter-server":  # pulls use the compute dtype
        uncompressed = min(uncompressed, DTYPE_BYTES[settings.training.precision])
    return {
        None: uncompressed,
        "fp16": 2,
        "bf16": 2,
        "sign": 1 / 8,
        "one-bit": 1 / 8,
        "top-k": sync.compression_share * 2,
        "random-k": sync.compression_share * 2,
        "power-sgd": 0,  # rank 1 sends a row and a column of each matrix
    }[sync.compression]


def _stage_parameters(plan, settings):
    """Return a lower bound on the dense and expert parameters per GPU of any pipeline stage."""
    parallelism, model_totals = settings.parallelism, model_size(plan)
    if "model.heads" not in plan:
        return (
            model_totals.dense_params if parallelism.pipeline == parallelism.tensor == 1 else 0
        ), 0
    if parallelism.pipeline > 1:
        model_totals = model_size(plan | {"model.vocabulary": 0})
    num_shards = parallelism.pipeline * parallelism.tensor
    return model_totals.dense_params / num_shards, model_totals.expert_params / num_shards


def _add_gradients(traffic, ranks, plan, settings):
    """Add the gradient reductions and parameter all-gathers within a worker."""
    parallelism, sync = settings.parallelism, settings.synchronization
    dense_params, expert_params = _stage_parameters(plan, settings)
    parameters = dense_params + (expert_params if parallelism.expert == 1 else 0)
    grad_bytes = parameters * _gradient_bytes(settings)
    replicas = _group_ranks_by(ranks, lambda rank: rank._replace(replica=0))
    if parallelism.expert > 1 and parallelism.expert_tensor != 1 and not parallelism.zero:
        for group in _group_ranks_by(
            ranks, lambda rank: rank._replace(replica=rank.replica % parallelism.expert)
        ):
            traffic.add(
                "all-reduce", group, expert_params / parallelism.expert * _gradient_bytes(settings)
            )
    if sync.dedicated_servers and sync.scheme in SYNCHRONOUS_SCHEMES:
        return  # the servers' hosts do the sending, see `_add_servers`
    if not parallelism.zero or sync.compression_between_nodes:
        for group in replicas:
            traffic.add("all-reduce", group, grad_bytes)
        return
    num_microbatches = plan["batch.global"] / parallelism.data / settings.batch.micro
    reduces_each = (
        parallelism.pipeline == 1 if parallelism.reduce_each is None else parallelism.reduce_each
    )
    num_reductions = num_microbatches if parallelism.zero > 1 and reduces_each else 1
    all_reduces_each = parallelism.all_reduce_each
    if all_reduces_each is None:
        all_reduces_each = not settings.training.traits.defers_hsdp_all_reduce
    num_all_reduces = num_reductions if all_reduces_each else 1
    num_gathers = (
        num_microbatches
        if parallelism.zero == 3 and parallelism.reshard and parallelism.pipeline == 1
        else 1
    )
    weight_bytes = parameters * DTYPE_BYTES[settings.training.precision]
    shard_size = min(parallelism.shard, max(map(len, replicas)))
    for group in _group_ranks_by(
        ranks, lambda rank: rank._replace(replica=rank.replica // shard_size)
    ):
        traffic.add("reduce-scatter", group, num_reductions * grad_bytes)
        traffic.add("all-gather", group, num_gathers * weight_bytes)
    for group in _group_ranks_by(
        ranks, lambda rank: rank._replace(replica=rank.replica % shard_size)
    ):
        traffic.add("all-reduce", group, num_all_reduces * grad_bytes / shard_size)


def _add_exchanges(traffic, ranks, plan, settings):
    """Add the per-step weight traffic of asynchronous SGD, local SGD, DiLoCo or gossip."""
    sync = settings.synchronization
    workers, nodes = ranks[-1].worker + 1, plan["cluster.nodes"]
    model_totals = model_size(plan)
    parameters = model_totals.dense_params + model_totals.expert_params
    weight_bytes = parameters * DTYPE_BYTES[sync.payload or settings.training.precision]
    if sync.scheme in {"local-sgd", "diloco"}:
        traffic.total_bytes += (
            2 * (min(workers, nodes) - 1) * weight_bytes / (sync.period * sync.global_period)
        )
    elif sync.scheme == "gossip":
        # AD-PSGD exchanges as often as the links allow, however fast the steps are.
        if sync.exchange != "ad-psgd" and min(workers, nodes) > 1:
            traffic.total_bytes += min(workers, nodes) * weight_bytes
    elif sync.centre == "neighbors":
        traffic.total_bytes += (nodes > 1) * weight_bytes / sync.period
    elif sync.scheme == "project-adam":
        # Workers may push each layer's inputs and errors instead of its gradient.
        widths = plan["model.widths"]
        vectors = plan["batch.global"] * (sum(widths[:-1]) + sum(widths[1:]))
        pushes = min(workers / sync.n_push, vectors / parameters)
        _add_servers(traffic, plan, settings, num_pushes=pushes)
    elif sync.scheme in {"elastic-averaging", "asynchronous-diloco"}:
        _add_servers(traffic, plan, settings, num_pushes=workers / sync.period)
    else:
        _add_servers(traffic, plan, settings, num_pushes=workers / sync.n_push)


def _add_servers(traffic, plan, settings, num_pushes):
    """Add pushes of the whole model to the parameter servers."""
    sync, nodes, model_totals = (settings.synchronization, plan["cluster.nodes"], model_size(plan))
    bytes_per_param = min(_gradient_bytes(settings), DTYPE_BYTES[settings.training.precision])
    pushed_bytes = (
        num_pushes * (model_totals.dense_params + model_totals.expert_params) * bytes_per_param
    )
    servers = sync.servers or nodes
    if sync.dedicated_servers:
        if "cluster.network.topology" not in plan:
            traffic.server_time = pushed_bytes / (servers * traffic.link_rate)
    else:
        # What a worker pushes to the server on its own node crosses no NIC.
        traffic.total_bytes += pushed_bytes * (1 - traffic.max_local_share(servers, nodes))
