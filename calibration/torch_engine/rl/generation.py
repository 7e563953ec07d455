"""Sample responses token by token on one rank, or sleep for as long as that is predicted to take.

Prompts are random tokens. A response ends at its drawn length, as with vLLM's `ignore_eos`.

Limits: sequences that start together form one batch, and the batches take turns in each iteration.
The balanced MoE router needs whole sequences, so MoE models decode without a KV cache.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from rehearsal.calibration.modules import build_module
from rehearsal.calibration.modules.attention import (
    FlashAttentionModule,
    MaskedSoftmaxModule,
    MlaLayout,
    QkvLayout,
    QkvTensors,
)
from rehearsal.calibration.modules.model_module import set_token_positions
from rehearsal.calibration.modules.pointwise import BalancedRouter
from rehearsal.calibration.torch_engine.local_model import TORCH_DTYPES
from rehearsal.calibration.torch_engine.rl.task import RolloutTask
from rehearsal.simulator.prediction.rollout.generators import (
    build_generators,
    get_rollout,
    lay_out_generators,
)
from rehearsal.simulator.prediction.rollout.lengths import split_among_generators
from rehearsal.topologies.units import Seconds

_POLL_INTERVAL: Seconds = 0.01  # of a sleeping generator, for new weights


class Sample(NamedTuple):
    """A prompt with its response.

    Fields:
        version: That of the weights which sampled the first token.
        logprobs: One per token of the response.
    """

    version: int
    tokens: list[int]
    logprobs: list[float]


class _Request(NamedTuple):
    step: int
    position: int  # in the step's batch
    length: int


@dataclass(slots=True)
class _Batch:
    """Sequences that started together, and their keys and values by attention module."""

    requests: list[_Request]
    samples: list[Sample]
    cache: dict[nn.Module, tuple[Tensor, Tensor]] = field(default_factory=dict)


class Generator:
    """A whole copy of the policy that produces one share of each step's responses.

    Fields:
        weights: The tensors that a weight sync replaces.
        version: The number of RL steps that have trained them.
    """

    def __init__(self, task: RolloutTask, index: int, num_generators: int) -> None:
        self._task, self._rollout = task, get_rollout(task.plan)
        self._index, self._num_generators = index, num_generators
        self._device, seed = task.update.device, task.update.seed
        dtype = TORCH_DTYPES[task.plan.training.precision]
        model = task.update.plan.built_model
        assert model.shape is not None
        self._vocabulary, self._max_length = model.shape.vocabulary, model.tokens_per_sample
        self._module = build_module(model, dtype=dtype, device=self._device, seed=seed).eval()
        self.weights = {n: w for n, w in self._module.named_parameters() if w.requires_grad}
        self.version = 0
        self._rng = torch.Generator(self._device).manual_seed(hash((seed, index)))
        self._waiting: deque[_Request] = deque()
        self._running: list[_Batch] = []
        self._finished: dict[int, dict[int, Sample]] = {}
        self._cache: dict[nn.Module, tuple[Tensor, Tensor]] = {}
        modules = list(self._module.modules())
        self._has_cache = not any(isinstance(module, BalancedRouter) for module in modules)
        self._masks: list[Any] = [
            each for each in modules if isinstance(each, FlashAttentionModule | MaskedSoftmaxModule)
        ]
        for module in modules:
            if self._has_cache and isinstance(module, QkvLayout | MlaLayout):
                module.register_forward_hook(self._extend_cache)

    @property
    def is_idle(self) -> bool:
        """Whether all submitted shares are complete."""
        return not self._finished

    @torch.no_grad()
    def load(self, vector: Tensor) -> None:
        """Copy the flattened weights into the model. Running sequences keep their KV cache."""
        weights = list(self.weights.values())
        for weight, values in zip(weights, vector.split([w.numel() for w in weights]), strict=True):
            weight.copy_(values.view_as(weight))

    def submit(self, step: int) -> None:
        """Queue this generator's share of a step's batch."""
        self._finished[step] = {}
        self._waiting += self._list_requests(step)

    def advance(self) -> dict[int, list[Sample]]:
        """Add one token to each running sequence; return the shares that this completes."""
        room = self._rollout.max_sequences - sum(len(batch.requests) for batch in self._running)
        if requests := [self._waiting.popleft() for _ in range(min(room, len(self._waiting)))]:
            samples = [Sample(self.version, self._draw_prompt(each), []) for each in requests]
            self._running.append(_Batch(requests, samples))
        for batch in self._running:
            self._decode(batch)
        self._running = [batch for batch in self._running if batch.requests]
        unfinished = {each.step for each in self._waiting}
        unfinished |= {each.step for batch in self._running for each in batch.requests}
        return {
            step: [sample for _, sample in sorted(self._finished.pop(step).items())]
            for step in self._finished.keys() - unfinished
        }

    def _list_requests(self, step: int) -> list[_Request]:
        lengths = self._task.response_lengths[step % len(self._task.response_lengths)]
        positions = split_among_generators(range(len(lengths)), self._num_generators)[self._index]
        return [_Request(step, position, lengths[position]) for position in positions]

    def _draw_prompt(self, request: _Request) -> list[int]:
        prompt = request.position // self._rollout.samples_per_prompt
        rng = torch.Generator().manual_seed(hash((self._task.update.seed, request.step, prompt)))
        size = (round(self._rollout.prompt_length),)
        return [int(token) for token in torch.randint(self._vocabulary, size, generator=rng)]

    @torch.no_grad()
    def _decode(self, batch: _Batch) -> None:
        """Sample the next token of each sequence, and retire those that are complete."""
        logprobs = self._compute_next_logits(batch).float().log_softmax(-1)
        tokens = torch.multinomial(logprobs.exp(), 1, generator=self._rng)
        chosen = zip(tokens[:, 0].tolist(), logprobs.gather(1, tokens)[:, 0].tolist(), strict=True)
        kept = []
        for row, (token, logprob) in enumerate(chosen):
            request, sample = batch.requests[row], batch.samples[row]
            sample.tokens.append(token)
            sample.logprobs.append(logprob)
            if len(sample.logprobs) < request.length:
                kept.append(row)
            else:
                self._finished[request.step][request.position] = sample
        if len(kept) < len(batch.requests):
            batch.requests = [batch.requests[row] for row in kept]
            batch.samples = [batch.samples[row] for row in kept]
            batch.cache = {module: (k[kept], v[kept]) for module, (k, v) in batch.cache.items()}

    def _compute_next_logits(self, batch: _Batch) -> Tensor:
        tokens = torch.tensor([sample.tokens for sample in batch.samples], device=self._device)
        length = tokens.shape[1]
        if not self._has_cache:
            padded = nn.functional.pad(tokens, (0, self._max_length - length))
            return torch.as_tensor(self._module(padded))[:, length - 1]
        first = length - 1 if batch.cache else 0
        for module in self._masks:  # a single new token attends to the whole cache
            module.operator = replace(module.operator, is_causal=not batch.cache)
        self._cache = batch.cache
        set_token_positions(self._module, torch.arange(first, length, device=self._device))
        return torch.as_tensor(self._module(tokens[:, first:]))[:, -1]

    def _extend_cache(self, module: nn.Module, _: Any, qkv: QkvTensors) -> QkvTensors:
        queries, keys, values = qkv
        if module in self._cache:
            old_keys, old_values = self._cache[module]
            keys, values = torch.cat((old_keys, keys), 2), torch.cat((old_values, values), 2)
        self._cache[module] = keys, values
        return queries, keys, values


class TimedGenerator(Generator):
    """A generator that sleeps through the predicted iterations, and returns constant responses."""

    def __init__(self, task: RolloutTask, index: int, num_generators: int) -> None:
        super().__init__(task, index, num_generators)
        layout = lay_out_generators(task.plan)
        # With one step, every generator is simulated; the engine itself has no last step.
        engines = build_generators(self._rollout, layout, task.response_lengths, 1)
        self._engine = engines[index % len(engines)]

    def submit(self, step: int) -> None:
        """Queue this generator's share of a step's batch."""
        self._finished[step] = {}
        self._engine.submit(step)

    def advance(self) -> dict[int, list[Sample]]:
        """Sleep for a few iterations; return the shares that they complete."""
        start = time.perf_counter()
        elapsed, shares = self._engine.run(_POLL_INTERVAL, self.version)
        samples_by_step = {}
        for step, versions in shares:
            del self._finished[step]
            ordered = sorted(Counter(versions).elements())
            samples_by_step[step] = [
                self._make_up_sample(request, ordered[row % len(ordered)])
                for row, request in enumerate(self._list_requests(step))
            ]
        time.sleep(max(start + elapsed - time.perf_counter(), 0.0))
        return samples_by_step

    def _make_up_sample(self, request: _Request, version: int) -> Sample:
        response = [request.position % self._vocabulary] * request.length
        return Sample(version, self._draw_prompt(request) + response, [0.0] * request.length)
