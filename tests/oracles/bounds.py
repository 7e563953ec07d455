"""Lower bounds on time, from a plan's dimensions and the data sheets alone.

Nothing here imports the simulator. `plan` is the generator's dict of dotted keys, and
`settings` is the loaded plan, read only for what libraries and defaults decide: number
formats, ZeRO stage, scheme and micro-batch size. Counts leave out whatever some correct
implementation could avoid (biases, norms, recomputation), so every bound is strict.
"""

from collections import Counter, defaultdict
from itertools import product
from math import ceil, inf
from typing import NamedTuple

from tests.oracles.data_sheets import (
    BYTES,
    CAPTURED_LLAMA,
    CAPTURED_UNET,
    CONVNETS,
    CPU_PEAK_TFLOPS,
    LINE_RATE_GBITS,
    PEAK_TFLOPS,
    RACK_PEAK_TFLOPS,
)

SYNCHRONOUS = ("all-reduce", "parameter-server")

# Winograd's F(4x4, 3x3) needs 36 multiplications where direct convolution needs 144.
WINOGRAD_SAVING = 4


class Size(NamedTuple):
    """Trainable parameters outside and inside routed experts, and FLOP per sample."""

    dense: float
    experts: float
    flop: float


def _with_dimensions(plan):
    """The plan with the dimensions of a captured Llama written out."""
    if not plan.get("model.file", "").endswith("llama.json"):
        return plan
    return plan | {f"model.{key}": value for key, value in CAPTURED_LLAMA.items()}


def model_size(plan):
    model = {key[6:]: value for key, value in plan.items() if key.startswith("model.")}
    if "heads" in model:
        # An encoder-decoder has at least the weights of a GPT with its dimensions.
        length = {"sequence_length": _least_tokens(plan)}
        return _transformer_size({"family": "gpt"} | model | length)
    if model.get("file", "").endswith("unet.json"):
        parameters, multiply_adds = CAPTURED_UNET
        return Size(parameters, 0, 6 * multiply_adds / WINOGRAD_SAVING)
    if "name" in model:
        parameters, multiply_adds = CONVNETS[model["name"]]
        # The first layer, under a tenth of the work, needs no input gradient.
        return Size(parameters, 0, 5.8 * multiply_adds / WINOGRAD_SAVING)
    widths = model["widths"]
    weights = sum(a * b for a, b in zip(widths, widths[1:], strict=False))  # noqa: RUF007
    return Size(weights, 0, 6 * weights - 2 * widths[0] * widths[1])


def _least_tokens(plan):
    """Tokens of an average sample that pass through every weight."""
    longest = plan.get("model.decoder_length", plan["model.sequence_length"])
    # Truncation at twice the mean or more removes under a tenth of the tokens.
    share = 0.9 * plan.get("batch.mean_length", inf) / plan["model.sequence_length"]
    return longest * min(share, 1)


def _transformer_size(model):
    hidden, layers, tokens = model["hidden"], model["layers"], model["sequence_length"]
    qkv_width = hidden + 2 * hidden * model.get("kv_heads", model["heads"]) / model["heads"]
    matrices = 3 if model["family"] == "llama" else 2
    block = hidden * (qkv_width + hidden)
    expert = matrices * hidden * model.get("expert_feed_forward", 0)
    if "experts" in model:
        block += expert * model.get("shared_experts", 0)
    else:
        block += matrices * hidden * model["feed_forward"]
    head = hidden * model["vocabulary"]
    active = layers * (block + expert * model.get("top_k", 0)) + head
    # QK^T and PV, forward and twice that backward; a causal mask skips half.
    attention = 12 * layers * tokens * hidden / (1 if model["family"] == "bert" else 2)
    if "adapter_rank" in model:
        # Frozen weights get no gradient, and the first block's input needs none.
        flop = 4 * active - 2 * hidden * qkv_width + attention
        adapters = layers * model["adapter_rank"] * (hidden + qkv_width)
        return Size(adapters, 0, tokens * flop)
    embeddings = head * (2 if model["family"] == "llama" else 1)
    experts = layers * expert * model.get("experts", 0)
    return Size(layers * block + embeddings, experts, tokens * (6 * active + attention))


def compute_seconds(plan, settings):
    """The step's FLOP over the peak of its GPUs."""
    plan = _with_dimensions(plan)
    precision = settings.training.precision.removesuffix("-block")
    sheets = PEAK_TFLOPS | CPU_PEAK_TFLOPS | RACK_PEAK_TFLOPS
    peaks = [sheets[plan["cluster.device"]][precision]] * plan["cluster.nodes"]
    for straggler in plan.get("cluster.stragglers", ()):
        for node in straggler["nodes"]:
            sheet = sheets[straggler.get("device", plan["cluster.device"])]
            peaks[node] = sheet[precision] / straggler.get("slowdown", 1)
    has_equal_shares = (
        settings.synchronization.scheme in SYNCHRONOUS and settings.parallelism.pipeline == 1
    )
    total = min(peaks) * len(peaks) if has_equal_shares else sum(peaks)
    flop = model_size(plan).flop * plan["batch.global"]
    flop *= plan.get("synchronization.support", 1)  # Hogwild's sparse samples
    if settings.synchronization.scheme == "project-adam":
        flop -= 2 * model_size(plan).dense * plan["batch.global"]  # on the servers
    return flop / (total * plan["cluster.devices_per_node"] * 1e12)


class Traffic:
    """The fewest bytes that collectives move through each node's NICs."""

    def __init__(self, plan):
        self.per_node = plan["cluster.devices_per_node"]
        self.cable = _cable_rate(plan)
        self.rates = [self.cable * count for count in _cables(plan)]
        self.sent, self.received = Counter(), Counter()
        self.total = 0.0  # can exceed the sum over nodes, if no node is bound to send it
        self.at_servers = 0.0  # seconds

    def add(self, pattern, ranks, size):
        """A collective of `size` bytes in NCCL's convention; the root is `ranks[0]`."""
        local = Counter(rank // self.per_node for rank in ranks)
        if len(local) == 1:
            return
        root = ranks[0] // self.per_node
        flows = []
        for node, count in local.items():
            here = size * count / len(ranks)
            away = size - here
            sent, received = {
                "all-reduce": (size, size),
                "all-gather": (here, away),
                "reduce-scatter": (away, here),
                "all-to-all": (count * away, count * away),
                "broadcast": (size, 0) if node == root else (0, size),
                "reduce": (0, size) if node == root else (size, 0),
                "scatter": (away, 0) if node == root else (0, here),
                "gather": (0, away) if node == root else (here, 0),
            }[pattern]
            self.sent[node] += sent
            self.received[node] += received
            flows.append((sent, received))
        if pattern == "all-reduce":
            # Patarasuk and Yuan, JPDC 69(2), 2009; holds unless switches reduce.
            self.total += 2 * (len(local) - 1) * size
        else:
            self.total += max(map(sum, zip(*flows, strict=True)))

    def seconds(self):
        busiest = (
            max(self.sent[node], self.received[node]) / rate for node, rate in enumerate(self.rates)
        )
        return max(*busiest, self.total / sum(self.rates), self.at_servers)


def _cable_rate(plan):
    """Bytes per second of all NICs of a node, which a graph joins into one cable."""
    gbits = LINE_RATE_GBITS[plan["cluster.network.link"]]
    if "cluster.network.bandwidth" in plan:
        gbits = float(plan["cluster.network.bandwidth"].removesuffix(" Gbit/s"))
    return gbits * 1e9 / 8 * plan["cluster.network.adapters_per_node"]


def _cables(plan):
    """The most cables that each node can have."""
    nodes = plan["cluster.nodes"]
    match plan.get("cluster.network.topology"):
        case "ring":
            return [2] * nodes
        case "wheel":
            return [max(nodes - 1, 1)] + [3] * (nodes - 1)
        case "full" | "random":
            return [max(nodes - 1, 1)] * nodes
        case "torus":
            return [2 * len(plan["cluster.network.shape"])] * nodes
        case "hypercube":
            return [max(plan["cluster.network.dimension"], 1)] * nodes
    return [1] * nodes


def collective_seconds(plan):
    """The bytes of a `[collective]` plan over the line rate."""
    traffic = Traffic(plan)
    ranks = range(plan["cluster.nodes"] * plan["cluster.devices_per_node"])
    size = 1024 * int(plan["collective.size"].removesuffix(" KiB"))
    traffic.add(plan["collective.pattern"], ranks, size)
    return traffic.seconds()


class Rank(NamedTuple):
    """A GPU's place in the mesh; `replica` counts data x context ranks of a worker."""

    worker: int
    stage: int
    replica: int
    tensor: int


def _mesh(settings):
    """Ranks in the order of their GPUs."""
    mesh, keys = settings.parallelism, settings.synchronization
    workers = 1 if keys.scheme in SYNCHRONOUS else keys.workers or mesh.data
    replicas, stages = range(mesh.data * mesh.context // workers), range(mesh.pipeline)
    tensors = range(mesh.tensor)
    if mesh.order == "tensor-pipeline-data":
        return [Rank(0, s, r, t) for r, s, t in product(replicas, stages, tensors)]
    return [Rank(*each) for each in product(range(workers), stages, replicas, tensors)]


def _groups(ranks, key):
    """Numbers of the ranks that agree in `key`."""
    groups = defaultdict(list)
    for number, rank in enumerate(ranks):
        groups[key(rank)].append(number)
    return groups.values()


def network_seconds(plan, settings):
    """The bytes that a step moves between nodes over the line rate."""
    if settings.synchronization.scheme == "hogwild":
        return 0.0  # threads of one machine
    if plan.get("cluster.nvlink_domain", 0) > plan["cluster.devices_per_node"]:
        plan = _domains_as_nodes(plan)
    plan = _with_dimensions(plan)
    if "model.file" in plan and "model.layers" in plan:
        # Stages can be uneven; the one with the fewest blocks bounds them all.
        stages = settings.parallelism.pipeline
        plan = plan | {"model.layers": plan["model.layers"] // stages * stages}
    traffic, ranks = Traffic(plan), _mesh(settings)
    is_synchronous = settings.synchronization.scheme in SYNCHRONOUS
    if "model.heads" in plan:
        _add_activations(traffic, ranks, plan, settings)
    _add_gradients(traffic, ranks, plan, settings)
    if not is_synchronous:
        # Workers may share a batch unevenly, so only the total over nodes holds.
        traffic.sent.clear()
        traffic.received.clear()
        _add_exchanges(traffic, ranks, plan, settings)
    elif settings.synchronization.dedicated_servers and ranks[-1].replica > 0:
        # A single replica has nothing to sum, and can keep its weights to itself.
        # Each node may sum its replicas before it pushes its part of the model.
        parts = settings.parallelism.tensor * settings.parallelism.pipeline
        _add_servers(traffic, plan, settings, pushes=plan["cluster.nodes"] / parts)
    return traffic.seconds()


def _domains_as_nodes(plan):
    """The same GPUs and NICs, with a node for each NVLink domain."""
    domain = plan["cluster.nvlink_domain"]
    hosts = domain // plan["cluster.devices_per_node"]
    adapters = "cluster.network.adapters_per_node"
    return plan | {
        "cluster.nodes": ceil(plan["cluster.nodes"] / hosts),
        "cluster.devices_per_node": domain,
        adapters: plan[adapters] * hosts,
    }


def _add_activations(traffic, ranks, plan, settings):
    """Tensor, context, expert and pipeline traffic of a transformer."""
    mesh, training = settings.parallelism, settings.training
    tokens = plan["batch.global"] / mesh.data * _least_tokens(plan) / mesh.context
    # FP8 is the format of GEMM inputs; activations stay in 16 bits.
    size = tokens * plan["model.hidden"] * max(BYTES[training.precision], 2)
    layers = plan["model.layers"] / mesh.pipeline
    # Two all-reduces forward and two backward; the experts' pair can be all-to-alls.
    calls = layers * (2 if "model.experts" in plan else 4) - ("model.adapter_rank" in plan)
    for group in _groups(ranks, lambda rank: rank._replace(tensor=0)):
        traffic.add("all-reduce", group, calls * size)

    heads = plan["model.heads"]
    keys_and_values = 2 * size * plan.get("model.kv_heads", heads) / heads / mesh.tensor
    # Without balancing, a causal mask lets early tokens ignore the later ones.
    if mesh.context_balanced:
        for group in _groups(ranks, lambda r: r._replace(replica=r.replica // mesh.context)):
            for pattern in ("all-gather", "reduce-scatter"):
                traffic.add(pattern, group, layers * keys_and_values * mesh.context)

    # Dispatch and combine, forward and backward; two of the four may be in FP8.
    calls = (
        4 if training.dispatch_precision == "compute" else 2 + 2 / max(BYTES[training.precision], 2)
    )
    copies = plan.get("model.top_k", 0) if mesh.expert_neighbours == 1 else 1

    def experts(rank):
        if mesh.expert_tensor != 1:
            return rank._replace(replica=rank.replica // mesh.expert)
        place = rank.replica * mesh.tensor + rank.tensor
        return rank.worker, rank.stage, place // mesh.expert

    for group in _groups(ranks, experts):
        traffic.add("all-to-all", group, layers * calls * copies * size / mesh.tensor)

    for group in _groups(ranks, lambda rank: rank._replace(stage=0)):
        for pair in zip(group, group[1:], strict=False):  # noqa: RUF007
            traffic.add("broadcast", pair, size / mesh.tensor)
            traffic.add("broadcast", pair[::-1], size / mesh.tensor)


def _gradient_bytes(settings):
    """Bytes per parameter that leave a worker, after compression."""
    keys = settings.synchronization
    whole = BYTES[settings.training.gradient_precision]
    if keys.scheme == "parameter-server":  # the way back is in the compute format
        whole = min(whole, BYTES[settings.training.precision])
    return {
        None: whole,
        "fp16": 2,
        "bf16": 2,
        "sign": 1 / 8,
        "one-bit": 1 / 8,
        "top-k": keys.compression_share * 2,
        "random-k": keys.compression_share * 2,
        "power-sgd": 0,  # rank 1 sends a row and a column of each matrix
    }[keys.compression]


def _stage_parameters(plan, settings):
    """Trainable parameters per GPU that every stage has, outside and inside experts."""
    mesh, size = settings.parallelism, model_size(plan)
    if "model.heads" not in plan:
        return (size.dense if mesh.pipeline == mesh.tensor == 1 else 0), 0
    if mesh.pipeline > 1:
        size = model_size(plan | {"model.vocabulary": 0})
    shares = mesh.pipeline * mesh.tensor
    return size.dense / shares, size.experts / shares


def _add_gradients(traffic, ranks, plan, settings):
    """Gradient reduction and parameter gathering among the replicas of a worker."""
    mesh, keys = settings.parallelism, settings.synchronization
    dense, experts = _stage_parameters(plan, settings)
    parameters = dense + (experts if mesh.expert == 1 else 0)
    gradients = parameters * _gradient_bytes(settings)
    replicas = _groups(ranks, lambda rank: rank._replace(replica=0))
    if mesh.expert > 1 and mesh.expert_tensor != 1 and not mesh.zero:
        for group in _groups(ranks, lambda r: r._replace(replica=r.replica % mesh.expert)):
            traffic.add("all-reduce", group, experts / mesh.expert * _gradient_bytes(settings))
    if keys.dedicated_servers and keys.scheme in SYNCHRONOUS:
        return  # the servers' hosts do the sending, see `_add_servers`
    if not mesh.zero or keys.compression_between_nodes:
        for group in replicas:
            traffic.add("all-reduce", group, gradients)
        return
    count = plan["batch.global"] / mesh.data / settings.batch.micro
    reduces_each = mesh.pipeline == 1 if mesh.reduce_each is None else mesh.reduce_each
    reductions = count if mesh.zero > 1 and reduces_each else 1
    gathers = count if mesh.zero == 3 and mesh.reshard and mesh.pipeline == 1 else 1
    weights = parameters * BYTES[settings.training.precision]
    shard = min(mesh.shard, max(map(len, replicas)))
    for group in _groups(ranks, lambda r: r._replace(replica=r.replica // shard)):
        traffic.add("reduce-scatter", group, reductions * gradients)
        traffic.add("all-gather", group, gathers * weights)
    for group in _groups(ranks, lambda r: r._replace(replica=r.replica % shard)):
        traffic.add("all-reduce", group, reductions * gradients / shard)


def _add_exchanges(traffic, ranks, plan, settings):
    """What the workers of a relaxed scheme exchange, per step."""
    keys = settings.synchronization
    workers, nodes = ranks[-1].worker + 1, plan["cluster.nodes"]
    size = model_size(plan)
    parameters = size.dense + size.experts
    weights = parameters * BYTES[keys.payload or settings.training.precision]
    if keys.scheme in {"local-sgd", "diloco"}:
        traffic.total += 2 * (min(workers, nodes) - 1) * weights / keys.period
    elif keys.scheme == "gossip":
        # AD-PSGD exchanges as often as the links allow, however fast the steps are.
        if keys.exchange != "ad-psgd" and min(workers, nodes) > 1:
            traffic.total += min(workers, nodes) * weights
    elif keys.scheme == "project-adam":
        # Workers may push each layer's inputs and errors instead of its gradient.
        widths = plan["model.widths"]
        vectors = plan["batch.global"] * (sum(widths[:-1]) + sum(widths[1:]))
        pushes = min(workers / keys.n_push, vectors / parameters)
        _add_servers(traffic, plan, settings, pushes=pushes)
    elif keys.scheme in {"elastic-averaging", "asynchronous-diloco"}:
        _add_servers(traffic, plan, settings, pushes=workers / keys.period)
    else:
        _add_servers(traffic, plan, settings, pushes=workers / keys.n_push)


def _add_servers(traffic, plan, settings, pushes):
    """Pushes of the whole model to parameter servers."""
    keys, nodes, size = (settings.synchronization, plan["cluster.nodes"], model_size(plan))
    each = min(_gradient_bytes(settings), BYTES[settings.training.precision])
    pushed = pushes * (size.dense + size.experts) * each
    servers = keys.servers or nodes
    if keys.dedicated_servers:
        if "cluster.network.topology" not in plan:
            traffic.at_servers = pushed / (servers * traffic.cable)
    else:
        # What a worker pushes to the server on its own node crosses no NIC.
        traffic.total += pushed * (1 - 1 / min(servers, nodes))
