"""Data-parallel SGD with compressed gradients, in one process and in NumPy.

It follows the papers' formulas on dense vectors, without bytes or collectives. Only the
random numbers are shared with the backend: the indices of random-k, and PowerSGD's
first Q.
"""

import random
from itertools import count

import numpy as np
import torch

from rehearsal.calibration.backend.models import build_module, get_loss_function, make_random_batch
from rehearsal.calibration.backend.training.optimizers import make_optimizer
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.oracles.reference_training import params_to_numpy


def scaled_sign(values):
    return np.abs(values).mean() * np.where(values >= 0, 1.0, -1.0)


class ReferenceCompressor:
    """Compresses and averages the ranks' gradients in NumPy, with error feedback."""

    def __init__(self, sync, shapes):
        self.sync, self.shapes = sync, shapes
        self.error, self.second_error, self.factors, self.step = 0.0, 0.0, {}, 0

    def __call__(self, rank_grads):
        self.step += 1
        if self.sync.compression in {"fp16", "bf16"}:
            dtype = torch.half if self.sync.compression == "fp16" else torch.bfloat16
            return torch.tensor(rank_grads / len(rank_grads)).to(dtype).sum(0).double().numpy()
        if self.sync.compression == "one-bit":
            return self.one_bit(rank_grads)
        rank_grads = rank_grads + self.error
        if self.sync.compression == "power-sgd":
            return self.power_sgd(rank_grads)
        sent = np.stack([self.compress(grad) for grad in rank_grads])
        self.error = rank_grads - sent
        return sent.mean(0)

    def compress(self, grad):
        if self.sync.compression == "sign":
            return scaled_sign(grad)
        order = np.argsort(-np.abs(grad))
        if self.sync.compression == "random-k":
            generator = random.Random(self.step)
            start, stride = (int(len(grad) * generator.random()) + 1 for _ in range(2))
            stride = next(each for each in count(stride) if np.gcd(each, len(grad)) == 1)
            order = (start + stride * np.arange(len(grad))) % len(grad)
        kept_indices = order[: round(self.sync.compression_share * len(grad))]
        return np.where(np.isin(np.arange(len(grad)), kept_indices), grad, 0.0)

    def one_bit(self, rank_grads):
        ranks, length = rank_grads.shape
        padded = np.pad(rank_grads, ((0, 0), (0, -length % ranks)))
        chunks = padded.reshape(ranks, ranks, -1) + self.error
        sent = np.apply_along_axis(scaled_sign, 2, chunks)
        means = sent.mean(0) + self.second_error
        returned = np.apply_along_axis(scaled_sign, 1, means)
        self.error, self.second_error = chunks - sent, means - returned
        return returned.ravel()[:length]

    def power_sgd(self, rank_grads):
        if not self.factors:
            torch.manual_seed(np.random.RandomState(0).randint(1_000_000_000))
        mean, offset = rank_grads.mean(0), 0
        self.error = np.zeros_like(rank_grads)
        for shape in self.shapes:
            param_slice, offset = slice(offset, offset + shape.numel()), offset + shape.numel()
            rank = min(self.sync.compression_rank, *shape)
            if len(shape) == 1 or 2 * rank * sum(shape) >= shape.numel():
                continue
            matrix = mean[param_slice].reshape(shape)
            if offset not in self.factors:
                self.factors[offset] = torch.randn(shape[1], rank).numpy()
            left, _ = np.linalg.qr(matrix @ self.factors[offset])
            self.factors[offset] = matrix.T @ left
            mean[param_slice] = (left @ self.factors[offset].T).ravel()
            self.error[:, param_slice] = rank_grads[:, param_slice] - mean[param_slice]
        return mean


def train_reference(plan, steps, order=list, ranks_per_node=1):
    """Train an MLP for some steps with one bucket, and return its parameters.

    `order` maps the forward order of the parameters to their bucket order. The ranks of a node
    first average their gradients and then compress one shard each.
    """
    model, ranks = plan.build_model(), plan.world_size
    module = build_module(model)
    parameters = order(list(module.parameters()))
    optimizer = make_optimizer(freeze_plan(plan), parameters)
    shapes = [param.shape for param in parameters]
    compressors = [ReferenceCompressor(plan.synchronization, shapes) for _ in range(ranks_per_node)]
    for step in range(steps):
        inputs, targets = make_random_batch(model, plan.batch.global_, seed=step)
        rank_grads = []
        for batch in zip(inputs.chunk(ranks), targets.chunk(ranks), strict=True):
            grads = torch.autograd.grad(
                get_loss_function(model)(module(batch[0]), batch[1]), parameters
            )
            rank_grads.append(np.concatenate([grad.flatten().double() for grad in grads]))
        node_means = np.reshape(rank_grads, (ranks // ranks_per_node, ranks_per_node, -1)).mean(1)
        shards = zip(compressors, np.split(node_means, ranks_per_node, 1), strict=True)
        mean = torch.tensor(np.concatenate([compressor(shard) for compressor, shard in shards]))
        param_grads = mean.float().split([shape.numel() for shape in shapes])
        for parameter, param_grad in zip(parameters, param_grads, strict=True):
            parameter.grad = param_grad.view_as(parameter)
        optimizer.step()
    return params_to_numpy(module)
