"""Sample responses token by token on one rank, or sleep for the predicted generation time.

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

from rehearsal.calibration.backend.communication.flat_tensors import copy_from_flat
from rehearsal.calibration.backend.models import build_module
from rehearsal.calibration.backend.models.attention import (
    FlashAttentionModule,
    MaskedSoftmaxModule,
    MlaLayout,
    QkvLayout,
    QkvTensors,
)
from rehearsal.calibration.backend.models.model_module import set_token_positions
from rehearsal.calibration.backend.models.pointwise import BalancedRouter
from rehearsal.calibration.backend.rl.task import RolloutTask
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES
from rehearsal.simulator.prediction.rollout.generators import (
    build_generators,
    get_rollout,
    lay_out_generators,
)
from rehearsal.simulator.prediction.rollout.lengths import split_among_generators
from rehearsal.units import Seconds

_POLL_INTERVAL: Seconds = 0.01  # how often a sleeping generator checks for new weights


class Sample(NamedTuple):
    """A prompt with its response.

    Fields:
        version: The version of the weights that sampled the first response token.
        logprobs: The log-probability of each response token when it was sampled.
    """

    version: int
    tokens: list[int]
    logprobs: list[float]


class _Request(NamedTuple):
    """A response to generate for one RL step."""

    step: int
    position: int  # in the step's batch
    response_length: int


@dataclass(slots=True)
class _Batch:
    """Sequences that started together, with their KV cache by attention module."""

    requests: list[_Request]
    samples: list[Sample]
    kv_cache: dict[nn.Module, tuple[Tensor, Tensor]] = field(default_factory=dict)


class Generator:
    """An unsharded copy of the policy that generates its share of each RL step's responses.

    Fields:
        weights: The tensors that a weight sync replaces.
        version: The number of RL steps for which the weights have been trained.
    """

    def __init__(self, task: RolloutTask, index: int, num_generators: int) -> None:
        self._task = task
        self._rollout = get_rollout(task.plan)
        self._index = index
        self._num_generators = num_generators
        self._device = task.update.device
        seed = task.update.seed
        dtype = TORCH_DTYPES[task.plan.training.precision]
        model = task.update.plan.built_model
        assert model.shape is not None
        self._vocabulary = model.shape.vocabulary
        self._max_length = model.tokens_per_sample

        # The generator holds the whole model. A weight sync overwrites its trainable weights.
        self._module = build_module(model, dtype=dtype, device=self._device, seed=seed).eval()
        self.weights = {
            name: weight for name, weight in self._module.named_parameters() if weight.requires_grad
        }
        self.version = 0
        self._rng = torch.Generator(self._device).manual_seed(hash((seed, index)))
        self._waiting: deque[_Request] = deque()
        self._running: list[_Batch] = []
        self._samples_by_step: dict[int, dict[int, Sample]] = {}
        self._kv_cache: dict[nn.Module, tuple[Tensor, Tensor]] = {}

        # Hooks on the QKV layouts fill the KV cache, unless an MoE router needs whole sequences.
        modules = list(self._module.modules())
        self._uses_kv_cache = not any(isinstance(module, BalancedRouter) for module in modules)
        self._attention_modules: list[Any] = [
            module
            for module in modules
            if isinstance(module, FlashAttentionModule | MaskedSoftmaxModule)
        ]
        for module in modules:
            if self._uses_kv_cache and isinstance(module, QkvLayout | MlaLayout):
                module.register_forward_hook(self._extend_cache)

    @property
    def weight_bytes(self) -> int:
        """The memory of this copy of the model, with its frozen weights."""
        return sum(weight.nbytes for weight in self._module.parameters())

    @property
    def is_idle(self) -> bool:
        """Whether the responses of all submitted steps are complete."""
        return not self._samples_by_step

    def load_weights(self, flat_weights: Tensor) -> None:
        """Copy the flattened weights into the model. Running sequences keep their KV cache."""
        copy_from_flat(list(self.weights.values()), flat_weights)

    def submit(self, step: int) -> None:
        """Queue this generator's share of a step's batch."""
        self._samples_by_step[step] = {}
        self._waiting += self._list_requests(step)

    def advance(self) -> dict[int, list[Sample]]:
        """Decode one token of each running sequence; return the samples of each completed step."""
        num_free_slots = self._rollout.max_sequences - sum(
            len(batch.requests) for batch in self._running
        )
        if requests := [
            self._waiting.popleft() for _ in range(min(num_free_slots, len(self._waiting)))
        ]:
            samples = [Sample(self.version, self._draw_prompt(request), []) for request in requests]
            self._running.append(_Batch(requests, samples))
        for batch in self._running:
            self._decode(batch)
        self._running = [batch for batch in self._running if batch.requests]
        unfinished_steps = {request.step for request in self._waiting}
        unfinished_steps |= {request.step for batch in self._running for request in batch.requests}
        return {
            step: [sample for _, sample in sorted(self._samples_by_step.pop(step).items())]
            for step in self._samples_by_step.keys() - unfinished_steps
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
        sampled = zip(tokens[:, 0].tolist(), logprobs.gather(1, tokens)[:, 0].tolist(), strict=True)
        running_rows = []
        for row, (token, logprob) in enumerate(sampled):
            request = batch.requests[row]
            sample = batch.samples[row]
            sample.tokens.append(token)
            sample.logprobs.append(logprob)
            if len(sample.logprobs) < request.response_length:
                running_rows.append(row)
            else:
                self._samples_by_step[request.step][request.position] = sample
        if len(running_rows) < len(batch.requests):
            batch.requests = [batch.requests[row] for row in running_rows]
            batch.samples = [batch.samples[row] for row in running_rows]
            batch.kv_cache = {
                module: (k[running_rows], v[running_rows])
                for module, (k, v) in batch.kv_cache.items()
            }

    def _compute_next_logits(self, batch: _Batch) -> Tensor:
        tokens = torch.tensor([sample.tokens for sample in batch.samples], device=self._device)
        length = tokens.shape[1]
        if not self._uses_kv_cache:
            padded = nn.functional.pad(tokens, (0, self._max_length - length))
            return torch.as_tensor(self._module(padded))[:, length - 1]
        first_uncached = length - 1 if batch.kv_cache else 0
        for module in self._attention_modules:  # a single new token attends to the whole cache
            module.operator = replace(module.operator, is_causal=not batch.kv_cache)
        self._kv_cache = batch.kv_cache
        set_token_positions(self._module, torch.arange(first_uncached, length, device=self._device))
        return torch.as_tensor(self._module(tokens[:, first_uncached:]))[:, -1]

    def _extend_cache(self, module: nn.Module, _: Any, qkv: QkvTensors) -> QkvTensors:
        queries, keys, values = qkv
        if module in self._kv_cache:
            old_keys, old_values = self._kv_cache[module]
            keys = torch.cat((old_keys, keys), 2)
            values = torch.cat((old_values, values), 2)
        self._kv_cache[module] = keys, values
        return queries, keys, values


class TimedGenerator(Generator):
    """A generator that sleeps for the predicted decode time and returns dummy responses."""

    def __init__(self, task: RolloutTask, index: int, num_generators: int) -> None:
        super().__init__(task, index, num_generators)
        layout = lay_out_generators(task.plan)
        # Passing one step builds an engine for every generator. It still accepts later steps.
        engines = build_generators(self._rollout, layout, task.response_lengths, 1)
        self._engine = engines[index % len(engines)]

    def submit(self, step: int) -> None:
        """Queue this generator's share of a step's batch."""
        self._samples_by_step[step] = {}
        self._engine.submit(step)

    def advance(self) -> dict[int, list[Sample]]:
        """Sleep for a few decode iterations; return the samples of each completed step."""
        start = time.perf_counter()
        elapsed, shares = self._engine.run(_POLL_INTERVAL, self.version)
        samples_by_step = {}
        for step, versions in shares:
            del self._samples_by_step[step]
            sorted_versions = sorted(Counter(versions).elements())
            samples_by_step[step] = [
                self._make_dummy_sample(request, sorted_versions[row % len(sorted_versions)])
                for row, request in enumerate(self._list_requests(step))
            ]
        time.sleep(max(start + elapsed - time.perf_counter(), 0.0))
        return samples_by_step

    def _make_dummy_sample(self, request: _Request, version: int) -> Sample:
        response = [request.position % self._vocabulary] * request.response_length
        return Sample(
            version, self._draw_prompt(request) + response, [0.0] * request.response_length
        )
