"""Whether the routes that a run takes are balanced on every rank, as it needs them.

Copy j of token i goes to expert (i k + j) mod E. A rank that has some tokens of every
sample sends as many rows to each expert only if their places come out even.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from rehearsal.models.functions import Routing
from rehearsal.models.model import Model
from rehearsal.models.operators import Elementwise
from rehearsal.simulator.planning.plan import Plan


def is_routing_balanced(plan: Plan) -> bool:
    """Return whether every rank routes equally many tokens to each expert.

    In a real run, copy j of token i goes to expert (i k + j) mod E, so the balance depends on which
    sequence positions a rank holds.
    """
    model = plan.build_model()
    routings = {
        operator.function
        for layer in model.layers
        for operator in layer.operators
        if isinstance(operator, Elementwise) and isinstance(operator.function, Routing)
    }
    return all(
        _routes_evenly(token_indices, routing)
        for routing in routings
        for token_indices in _token_indices_by_rank(plan, model)
    )


def _token_indices_by_rank(plan: Plan, model: Model) -> Iterator[list[int]]:
    """Yield the sequence positions of each context- and sequence-parallel rank."""
    parallelism = plan.parallelism
    seq_len, cp_size = model.tokens_per_sample, parallelism.context
    is_load_balanced = parallelism.context_balanced and model.attention == "causal"
    num_chunks = 2 * cp_size if cp_size > 1 and is_load_balanced else cp_size
    chunk_length = seq_len // num_chunks
    chunks = [list(range(n * chunk_length, (n + 1) * chunk_length)) for n in range(num_chunks)]
    sp_size = parallelism.tensor if parallelism.sequence else 1
    for cp_rank in range(cp_size):
        local_tokens = chunks[cp_rank] + (chunks[-1 - cp_rank] if num_chunks > cp_size else [])
        for sp_rank in range(sp_size):
            yield local_tokens[
                sp_rank * len(local_tokens) // sp_size : (sp_rank + 1)
                * len(local_tokens)
                // sp_size
            ]


def _routes_evenly(token_indices: list[int], routing: Routing) -> bool:
    tokens_per_expert = Counter(
        (token * routing.top_k + choice) % routing.num_experts
        for token in token_indices
        for choice in range(routing.top_k)
    )
    return (
        len(tokens_per_expert) == routing.num_experts and len(set(tokens_per_expert.values())) == 1
    )
